//! The RPM, the tar archive, and a host that resembles Red Hat 9.

use std::fs;

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use tidewater_cli::harness::{Daemon, ScratchDir, binary};

use crate::{
    markdown::root,
    mounting::{Host, is_possible},
    observe::metric,
    scene::{Scene, three_servers},
    shell::Shell,
    tool::{command, have, run},
};

const TOOLS: [&str; 6] = ["rpm", "rpmbuild", "patchelf", "strip", "objdump", "tar"];

fn script(name: &str) -> String {
    root().join("scripts").join(name).display().to_string()
}

/// Builds the packages in `directory`, and returns the paths of the RPM and the archive.
fn build(directory: &str) -> (String, String) {
    let built = binary().expect("built").display().to_string();
    let printed = run("bash", &[&script("rpm.sh"), &built, directory, "1"]);
    let (rpm, archive) = printed.trim().split_once('\n').expect("two paths");
    (rpm.to_owned(), archive.to_owned())
}

/// Makes `io_uring_setup` fail in this thread and its children, as `kernel.io_uring_disabled=2` does.
fn deny_io_uring() {
    let filter = SeccompFilter::new(
        [(libc::SYS_io_uring_setup, Vec::new())].into(),
        SeccompAction::Allow,
        SeccompAction::Errno(libc::EPERM as u32),
        std::env::consts::ARCH.try_into().expect("a known architecture"),
    );
    let program = BpfProgram::try_from(filter.expect("valid")).expect("compiles");
    seccompiler::apply_filter(&program).expect("applied");
}

#[test]
fn a_cluster_serves_from_its_disks_without_io_uring() {
    const SIZE: usize = 4 << 20;
    deny_io_uring();
    let mut scene = Scene::start(three_servers(8 << 20), SIZE as u64);
    let mut model: Vec<_> = (0..SIZE).map(|index| (index % 251) as u8).collect();
    let mut nbd = scene.nbd();
    nbd.write(0, &model, true).unwrap();
    scene.cluster.destage().unwrap();
    for offset in (0..SIZE).step_by(64 << 10) {
        model[offset..][..4096].fill(7);
        nbd.write(offset as u64, &[7; 4096], true).unwrap();
    }
    scene.cluster.destage().unwrap();
    // The restarts empty the servers' caches.
    let servers = [0, 1, 2].map(Daemon::Chunkserver);
    for server in servers {
        scene.cluster.kill(server).unwrap();
        scene.cluster.restart(server).unwrap();
    }
    // A gateway would read directly from the third pass on.
    for _ in 0..4 {
        for (index, expected) in model.chunks(16 << 10).enumerate() {
            let mut data = vec![0; expected.len()];
            nbd.read((index * expected.len()) as u64, &mut data).unwrap();
            assert!(data == expected, "wrong bytes in piece {index}");
        }
    }
    for server in servers {
        assert_eq!(metric(&scene.cluster, server, "tidewater_direct_reads_total") as u64, 0);
    }
    for pid in scene.cluster.pids() {
        let links = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
        let mut files = links.flat_map(|link| fs::read_link(link.path()));
        assert!(files.all(|file| !file.to_string_lossy().contains("io_uring")));
    }
}

#[test]
fn the_rpm_and_the_archive_keep_the_promises_of_the_debian_package() {
    if !is_possible(&[&TOOLS[..], &["unshare", "chroot", "useradd"]].concat()) {
        return;
    }
    let host = Host::start();
    let (rpm, archive) = build(&host.path("packages"));
    host.create("v", 8);
    let steps = root().join("cli/tests/cluster/red_hat/scriptlets.sh");
    // The scratch root lies in memory, in the test's own mount namespace.
    host.shell().run(&format!("bash {} {rpm} {archive}", steps.display()));
    host.assert_released();
}

#[test]
fn packaging_refuses_a_program_that_red_hat_cannot_run() {
    if !have(&["cc", "objdump", "bash"]) {
        return;
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let shell = Shell::new(directory.path());
    let check = script("check-symbols.sh");
    // `hypotf` has had a new version since glibc 2.35.
    shell.run(&format!(
        "echo 'float hypotf(float, float); int main(int n) {{ return hypotf(n, n); }}' >new.c
         cc -w new.c -o new -lm
         if {check} new; then exit 1; fi
         echo 'int helper(void) {{ return 0; }}' >helper.c
         echo 'int helper(void); int main(void) {{ return helper(); }}' >old.c
         cc -shared helper.c -o libhelper.so
         cc old.c -o old -L. -lhelper
         if {check} old; then exit 1; fi
         {check} old ./libhelper.so"
    ));
    let printed = shell.printed();
    assert!(printed.contains("new needs libm.so.6 GLIBC_2.35"), "{printed}");
    assert!(
        printed.contains("  hypotf\n") && printed.contains("old needs libhelper.so"),
        "{printed}"
    );
}

#[test]
#[ignore = "downloads glibc 2.34; `make jepsen` runs it"]
fn the_packaged_binary_passes_the_demo_on_glibc_2_34_without_io_uring() {
    if !have(&TOOLS) {
        return;
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let here = directory.path().to_str().expect("UTF-8");
    let (_, archive) = build(here);
    run("tar", &["--extract", "--strip-components=2", "--file", &archive, "--directory", here]);
    let prefix =
        run("bash", &[&script("conda-package.sh"), "sysroot-2.34", "sysroot_linux-64=2.34"]);
    let glibc = format!("{}/x86_64-conda-linux-gnu/sysroot/lib64", prefix.trim());
    // The demo starts its servers from its own file, so the file itself must name the loader.
    let installed = format!("{here}/usr/bin/tidewater");
    let loader = format!("{glibc}/ld-linux-x86-64.so.2");
    let libraries = format!("{here}/usr/lib/tidewater:{glibc}");
    run("patchelf", &["--set-interpreter", &loader, &installed]);
    run("patchelf", &["--force-rpath", "--set-rpath", &libraries, &installed]);
    let isolated = |args: &[&str]| {
        let output =
            command("env", &["-u", "LD_LIBRARY_PATH", "-u", "TIDEWATER_BIN"]).args(args).output();
        let output = output.expect("runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let loaded = isolated(&[&loader, "--list", &installed]);
    for path in loaded.lines().filter_map(|line| line.split(" => ").nth(1)) {
        assert!(path.starts_with(here) || path.starts_with(&glibc), "{loaded}");
    }
    // Preloading binds every symbol of the C library.
    let preload = format!("LD_PRELOAD={here}/usr/lib/libtidewater.so.0");
    isolated(&["LD_BIND_NOW=1", &preload, &installed, "version"]);
    deny_io_uring();
    isolated(&[&installed, "demo", "--scenario", "faults", "--seconds", "10s", "--dir", here]);
}
