//! Other users of a host can read nothing that its servers store.

use super::site::Site;

/// Fails if a server has a file or directory with any permission for its group or for others.
fn assert_private(site: &Site) {
    site.shell.run(
        "find m1.data c1.data -ignore_readdir_race -perm /077 -ls | tee shared; test ! -s shared",
    );
}

#[test]
fn new_and_existing_files_of_servers_are_private() {
    let mut site = Site::new(1, 1);
    // Kubernetes creates a host path with this mode.
    site.shell.run("install -d -m 755 m1.data c1.data repo; head -c 1M /dev/urandom >image");
    site.start_all("require");
    site.shell.run("tidewater --tls-dir alice volume import image v --replicas 1");
    site.shell.run("tidewater --tls-dir alice backup create v --repo repo");
    assert_private(&site);
    site.shell.run("test $(stat -c %a repo) = 750");

    for server in site.servers() {
        site.kill(&server);
    }
    site.shell.run("chmod -R go+rX m1.data c1.data");
    site.start_all("require");
    site.shell.await_code("tidewater --tls-dir alice volume export v - | cmp - image", 0);
    assert_private(&site);
}
