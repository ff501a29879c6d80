//! The settings that decide who may use a server without a certificate.

use std::net::SocketAddr;

use tidewater_proto::{
    tls::{self, Mode},
    users::{self, PLAINTEXT_VARIABLE, Users},
};

use crate::failure::{Code, Failure};

/// Resolves the group that the setting `key` names. An empty name selects no group.
pub fn group_id(key: &str, name: Option<&str>) -> Result<Option<u32>, Failure> {
    let resolve = |name: &str| {
        users::group_id(name).ok_or_else(|| {
            Failure::new(Code::Usage, format!("cannot find the {key} {name:?}"))
                .hint("create the group, or give its numeric id")
        })
    };
    name.filter(|name| !name.is_empty()).map(resolve).transpose()
}

/// Sets the users of the process's main listeners. `key` is the setting that names `group`.
pub fn install_users(key: &str, group: Option<&str>, allow_plaintext: bool) -> Result<(), Failure> {
    let remote = allow_plaintext || Users::of_process().remote;
    Users { group: group_id(key, group)?, remote }.install();
    Ok(())
}

/// Refuses to accept plaintext beyond loopback, unless the operator has allowed it.
pub fn check_plaintext(addresses: &[SocketAddr]) -> Result<(), Failure> {
    let exposed = addresses.iter().find(|address| !address.ip().to_canonical().is_loopback());
    let Some(address) = exposed else { return Ok(()) };
    if Users::of_process().remote || tls::current()?.is_some_and(|tls| tls.mode() == Mode::Require)
    {
        return Ok(());
    }
    let message = format!(
        "refusing to accept plaintext at {address}: every host that can reach it would have full access"
    );
    Err(Failure::new(Code::Usage, message).hint(format!(
        "use a loopback address, or require TLS, as `tidewater setup` does; on a network that you trust, \
         set {PLAINTEXT_VARIABLE}=1"
    )))
}
