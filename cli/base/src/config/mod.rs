//! Server configuration files: TOML with kebab-case keys and values with units. Unknown keys are rejected.
//!
//! At start-up these types are converted to the configuration structs of the server crates.

mod access;
mod chunkserver;
mod count;
mod file;
mod gateway;
mod lenient;
mod meta;
#[cfg(feature = "servers")]
mod meta_server;
mod silence;
mod tls;

pub use access::{check_plaintext, group_id, install_users};
pub use chunkserver::{
    ChunkserverFile, DeviceFile, JournalFile, LimitsFile, TierName, TopologyFile,
};
pub use count::Count;
pub use file::{read, read_text};
pub use gateway::{ExportFile, GatewayFile, ModeName, ReconnectName, TakeOverName};
pub use meta::{HistoryName, MetaFile};
pub use silence::SilenceLimit;
pub use tls::{TlsFile, TlsModeName};

use crate::failure::{Code, Failure};

/// Unwraps a mandatory setting, or returns a usage error that names `key`.
pub fn required<T>(value: Option<T>, key: &str) -> Result<T, Failure> {
    value.ok_or_else(|| {
        Failure::new(Code::Usage, format!("{key} is not set"))
            .hint(format!("give --{key}, or `{key} = ...` in the file named with --config"))
    })
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;

    fn parse<T: DeserializeOwned + std::fmt::Debug>(text: &str) -> Result<T, String> {
        toml::from_str(text).map_err(|e| e.to_string())
    }

    #[test]
    fn an_unknown_key_is_refused_by_name() {
        let error = parse::<MetaFile>("data-dri = \"/x\"").expect_err("misspelt");
        assert!(error.contains("data-dri"), "{error}");
        let error = parse::<ChunkserverFile>("[[device]]\npath = \"d\"\nspeed = 3\n");
        assert!(error.expect_err("unknown").contains("speed"));
    }

    #[test]
    fn numbers_and_any_letter_case_are_accepted() {
        let export = |rest| parse::<ExportFile>(&format!("volume = 'v'\nprogram = 'p'\n{rest}"));
        let documented = export("instance = '1'\nmode = 'read-only'\ntake-over = 'own'").unwrap();
        assert_eq!(export("instance = 1\nmode = 'Read-Only'\ntake-over = 'OWN'"), Ok(documented));
        assert!(export("instance = 1\nmode = 'alone'").unwrap_err().contains("exclusive"));
        assert!(export("instance = true").is_err());
        let typed = "topology.rack = 7\n[[device]]\ntier = 'NVMe'\ncapacity = 4096";
        let documented = "topology.rack = '7'\n[[device]]\ntier = 'nvme'\ncapacity = '4KiB'";
        assert_eq!(parse::<ChunkserverFile>(typed).unwrap(), parse(documented).unwrap());
    }

    #[test]
    fn a_size_without_a_known_unit_is_refused() {
        let text = "[[device]]\npath = \"d\"\ncapacity = \"5 parsecs\"\n";
        assert!(parse::<ChunkserverFile>(text).expect_err("unit").contains("GiB"));
    }

    #[test]
    fn the_launchers_configuration_round_trips() {
        let file = ChunkserverFile {
            data_dir: Some("/d".into()),
            meta: vec!["127.0.0.1:7400".to_owned()],
            device: vec![DeviceFile { path: "d0".into(), ..DeviceFile::default() }],
            ..ChunkserverFile::default()
        };
        let text = toml::to_string(&file).expect("serializes");
        assert_eq!(parse::<ChunkserverFile>(&text), Ok(file), "{text}");
    }
}
