//! Registration, with this test as the kubelet.

use std::{fs, os::unix::net::UnixStream};

use tidewater_csi::kubelet::{
    InfoRequest, RegistrationStatus, registration_client::RegistrationClient,
};

use super::host::{Host, PLUGIN, cluster, connect, eventually, terminate, tool};

#[test]
fn plugin_registers_again_after_a_refusal_or_the_loss_of_a_socket() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::new(&cluster, "a");
    let registry = host.directory.join("r");
    host.arguments.push(format!("--registration-dir={}", registry.display()));
    host.start_plugin();
    let socket = registry.join("csi.tidewater.dev@reg.sock");
    let register = |plugin_registered| {
        let mut plugin =
            RegistrationClient::new(eventually("the socket", || connect(&cluster, &socket)));
        let info = cluster.block_on(plugin.get_info(InfoRequest {})).unwrap().into_inner();
        assert_eq!([&*info.r#type, &*info.name], ["CSIPlugin", "csi.tidewater.dev"]);
        assert_eq!(
            (host.socket(), info.supported_versions),
            (info.endpoint.into(), vec!["1.0.0".to_owned()])
        );
        let status = RegistrationStatus { plugin_registered, error: String::new() };
        cluster.block_on(plugin.notify_registration_status(status)).unwrap();
    };
    // A second name keeps referring to the first socket.
    let first = registry.join("first");
    eventually("the socket", || fs::hard_link(&socket, &first).ok());
    register(false);
    eventually("the first socket to close", || UnixStream::connect(&first).err());
    register(true);

    fs::remove_dir_all(&registry).unwrap();
    fs::remove_file(host.socket()).unwrap();
    register(true);
    drop(host.client());

    terminate(host.plugin.as_ref());
    assert!(host.plugin.take().unwrap().wait().unwrap().success());
    assert!(!socket.exists());
}

#[test]
fn socket_that_the_kubelet_could_not_call_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut plugin = tool(PLUGIN);
    plugin.args(["node", "--node-name=a", "--registration-dir"]).arg(directory.path());
    let output = plugin.arg("--socket").arg(directory.path().join("csi.sock")).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains("contains @"), "{message}");
}
