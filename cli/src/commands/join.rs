//! The output of `tidewater join`.

use tidewater_join::Joined;

use crate::output::item;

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
