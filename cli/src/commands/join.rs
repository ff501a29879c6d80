//! The output of `tidewater join`.

use tidewater_join::Joined;

use crate::output::{Item, Sizes};

impl Item for Joined {
    const KIND: &'static str = "Join";
    const COLUMNS: &'static [&'static str] =
        &["NAME", "ROLE", "CLUSTER", "STATE", "SERVERS", "CONFIG-DIR", "TLS-DIR"];

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        let server = |&name: &&str| match self.meta_id {
            Some(id) if name == "meta" => format!("{name} (m{id})"),
            _ => name.to_owned(),
        };
        let servers: Vec<_> = self.servers.iter().map(server).collect();
        vec![
            self.name.clone(),
            self.role.clone(),
            self.cluster.clone(),
            self.state.to_owned(),
            if servers.is_empty() { "none".to_owned() } else { servers.join(", ") },
            self.config_dir.clone(),
            self.tls_dir.clone(),
        ]
    }
}
