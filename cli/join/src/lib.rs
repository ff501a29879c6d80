//! Turns a machine into a member of a cluster: `tidewater setup` on the first host, and `tidewater join` elsewhere.
//!
//! The two commands differ in where the certificates come from. They share their options, checks, configuration files
//! and services, and both record their progress so that they can be repeated.

mod address;
mod certificates;
mod checks;
mod defaults;
mod disks;
mod environment;
mod files;
mod firewall;
mod fstab;
mod host_service;
mod join;
mod machine;
mod membership;
mod metrics;
mod options;
mod progress;
mod readdress;
mod readiness;
mod rejoin;
mod remote;
mod services;
mod settings;
mod setup;
mod token;

pub use self::{
    certificates::{Invite, create_host_token, install_issuer, issue_into, refusal},
    defaults::HostDefaults,
    disks::{AddDeviceArgs, AddedDevice, CATALOG_SHARE, NewDevice},
    environment::unit_words,
    fstab::unmounted_above,
    host_service::{HostService, Installed, Unit},
    join::{JoinArgs, Joined, run},
    membership::find_removal,
    readdress::set_meta_addresses,
    settings::configured_host_name,
    setup::{NewCluster, SetupArgs, set_up},
    token::{Files, Token, new_secret, sha256},
};

const TOKEN_VARIABLE: &str = "TIDEWATER_JOIN_TOKEN";
