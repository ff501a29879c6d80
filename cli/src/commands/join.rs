//! The output of `tidewater setup` and `tidewater join`.

use tidewater_join::{Joined, NewCluster};

use crate::{
    failure::Failure,
    output::{self, Format, Output, item},
};

/// Prints a new cluster, and the command for its next hosts.
pub(crate) fn print_new_cluster(output: Output, new: &NewCluster) -> Result<(), Failure> {
    output.one(new)?;
    if output.format != Format::Table {
        return Ok(());
    }
    let NewCluster { token, token_hosts, .. } = new;
    // The shell passes a here-string on standard input, so other users cannot see it in the process list.
    output::line(&format!(
        "\nWithin an hour, run this as root on up to {token_hosts} further hosts:\n  tidewater join <<<{token}\n\
         Volumes need three hosts, or two and a third machine that joins with --witness."
    ))
}

item! {
    "Setup" for NewCluster, |self, _|
    name: self.name;
    "NAME" => self.name,
    "CLUSTER" => self.cluster,
    "ENDPOINT" => self.endpoint,
    "CONSOLE" => self.console,
    "CONFIG-DIR" => self.config_dir,
    "CA-DIR" => self.ca_dir,
}

item! {
    "Join" for Joined, |self, _|
    name: self.name;
    let server = |&name: &&str| match self.meta_id {
        Some(id) if name == "meta" => format!("{name} (m{id})"),
        _ => name.to_owned(),
    };
    let servers = self.servers.iter().map(server).collect::<Vec<_>>();
    "NAME" => self.name,
    "ROLE" => self.role,
    "CLUSTER" => self.cluster,
    "STATE" => self.state,
    "SERVERS" => if servers.is_empty() { "none".to_owned() } else { servers.join(", ") },
    "CONFIG-DIR" => self.config_dir,
    "TLS-DIR" => self.tls_dir,
}
