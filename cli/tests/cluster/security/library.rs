//! One program that uses several certificates.

use std::io::{self, Read as _, Write as _};

use tidewater_cli::harness::wait_until;
use tidewater_client::{
    ClusterBuilder, CreateOptions, Error, MetaCode, Open, Reason,
    blocking::{Cluster, Cursor},
    rpc,
    tls::{Credentials, Mode},
};

use super::site::Site;
use crate::shell::LIMIT;

const SIZE: u64 = 1 << 20;

fn builder(site: &Site) -> ClusterBuilder {
    tidewater_client::Cluster::builder().endpoints(site.metas.iter().map(ToString::to_string))
}

fn credentials(site: &Site, who: &str) -> Credentials {
    Credentials::load(site.path(who), Mode::Require).expect("issued")
}

fn connect(site: &Site, who: &str) -> Cluster {
    Cluster::connect_with(builder(site).tls(credentials(site, who))).expect("connects")
}

fn start() -> Site {
    let mut site = Site::new(1, 1);
    site.start_all("require");
    site
}

fn one_replica() -> CreateOptions {
    CreateOptions::default().replicas(1)
}

#[test]
fn one_program_manages_and_copies_between_clusters_with_different_authorities() -> Result<(), Error>
{
    let sites = [start(), start()];
    let foreign = builder(&sites[0]).tls(credentials(&sites[1], "alice"));
    assert_eq!(Cluster::connect_with(foreign).expect_err("untrusted").code, MetaCode::Unreachable);
    assert!(
        Cluster::connect_with(builder(&sites[0]).tls(None)).expect_err("plaintext").is_denied()
    );

    let [east, west] = sites.each_ref().map(|site| connect(site, "alice").volume("v"));
    east.create_with(SIZE, one_replica())?;
    west.create_with(SIZE, one_replica())?;
    assert_eq!(east.create(SIZE).expect_err("taken").code(), Some(MetaCode::Exists));

    let mut writer = Cursor::new(east.open(Open::exclusive())?);
    writer.write_all(b"from the east")?;
    east.snapshot("s")?;
    assert_eq!(east.delete().expect_err("open").reason(), Some(Reason::Attached));
    writer.into_inner().close()?;
    let missing = east.clone_to("other", "c").expect_err("no such snapshot");
    assert_eq!(missing.reason(), Some(Reason::UnknownSnapshot));

    // A clone reads its parent through connections of its own.
    let clone = east.clone_to("s", "c")?;
    let mut source = Cursor::new(clone.open(Open::read_only())?);
    let mut target = Cursor::new(west.open(Open::exclusive())?);
    io::copy(&mut (&mut source).take(13), &mut target)?;
    source.into_inner().close()?;
    target.into_inner().close()?;

    west.resize(2 * SIZE)?;
    west.snapshot("t")?;
    west.delete_snapshot("t")?;
    let gone = Error::from(west.open(Open::read_only().snapshot("t")).expect_err("deleted"));
    assert_eq!(gone.code(), Some(MetaCode::NotFound));
    let copied = west.open(Open::read_only())?;
    assert_eq!(copied.info().size_bytes, 2 * SIZE);
    assert_eq!(&copied.read_at(0, 512)?[..14], b"from the east\0");
    copied.close()?;
    west.delete()?;
    assert_eq!(west.resize(3 * SIZE).expect_err("deleted").code(), Some(MetaCode::NotFound));
    Ok(())
}

/// The leader refuses a whole batch of heartbeats if one session belongs to another program.
#[test]
fn sessions_of_two_certificates_in_one_process_both_send_heartbeats() -> Result<(), Error> {
    let site = start();
    let mut disks = Vec::new();
    for name in ["a", "b"] {
        site.issue(name, &format!("--role program --volume {name}"));
        connect(&site, "alice").volume(name).create_with(SIZE, one_replica())?;
        disks.push(connect(&site, name).open(name, Open::exclusive().program(name, "1"))?);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let admin = builder(&site).tls(credentials(&site, "alice")).build()?;
    for name in ["a", "b"] {
        let mut previous_ms = 0;
        let heard = wait_until("a heartbeat", LIMIT, || {
            let request = rpc::GetVolumeRequest { name: name.to_owned() };
            let volume = runtime.block_on(admin.get_volume(request)).map_err(|e| e.to_string())?;
            let age_ms = volume.attachments[0].heartbeat_age_ms.expect("it sends heartbeats");
            let is_heard = age_ms < std::mem::replace(&mut previous_ms, age_ms);
            is_heard.then_some(()).ok_or(format!("{name} has been silent for {age_ms} ms"))
        });
        heard.unwrap_or_else(|error| panic!("{error}"));
    }
    disks.into_iter().try_for_each(|disk| Ok(disk.close()?))
}
