//! The key of an encrypted volume, in the secrets of a request.

use std::{collections::BTreeMap, fmt};

use tidewater_client::keys::{Secret, SecretKind};
use tonic::Status;

use crate::spec;

const ENTRIES: [(&str, SecretKind); 2] =
    [("key", SecretKind::KeyFile), ("passphrase", SecretKind::Passphrase)];

/// Returns `None` if the secrets have neither entry. Other entries are ignored.
pub(crate) fn parse(secrets: &BTreeMap<String, String>) -> Result<Option<Secret>, Status> {
    let mut found = ENTRIES.iter().filter_map(|&(name, kind)| Some((kind, secrets.get(name)?)));
    match (found.next(), found.next()) {
        (None, _) => Ok(None),
        (Some((kind, text)), None) => Secret::new(kind, text.as_bytes())
            .map(Some)
            .map_err(|error| Status::invalid_argument(format!("invalid secret: {error}"))),
        (Some(_), Some(_)) => Err(Status::invalid_argument(
            r#"the secret has both "key" and "passphrase"; remove one"#,
        )),
    }
}

/// Whether [`parse`] uses the entry `name`.
pub(crate) fn is_used(name: &str) -> bool {
    ENTRIES.iter().any(|&(used, _)| used == name)
}

/// Implements `Debug` with only the listed fields, which must not include the secrets.
macro_rules! debug {
    ($($message:ident: $($field:ident),+;)+) => {$(
        impl fmt::Debug for spec::$message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message))
                    $(.field(stringify!($field), &self.$field))+
                    .finish_non_exhaustive()
            }
        }
    )+};
}

debug! {
    CreateVolumeRequest: name, capacity_range, volume_capabilities, parameters, volume_content_source;
    NodeStageVolumeRequest: volume_id, staging_target_path, volume_capability, volume_context;
    NodePublishVolumeRequest: volume_id, staging_target_path, target_path, volume_capability, readonly;
}
