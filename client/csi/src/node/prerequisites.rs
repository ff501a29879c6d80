//! Checks that the node can give volumes to pods, and names the setting that is wrong.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use tidewater_mount::{Driver, would_propagate};
use tonic::{Request, transport::server::UdsConnectInfo};

/// The process that has made a call, unless it is outside this PID namespace.
#[derive(Clone, Copy)]
pub(super) struct Caller(Option<u32>);

impl Caller {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        let connection = request.extensions().get::<UdsConnectInfo>();
        let pid = connection.and_then(|connection| connection.peer_cred?.pid());
        Self(pid.filter(|&pid| pid > 0).map(i32::cast_unsigned))
    }

    /// Fails unless the caller would see a mount at `path`. It would otherwise give the pod a directory of the node.
    pub(super) fn check_sees(self, path: &Path) -> Result<(), String> {
        match would_propagate(path, self.0) {
            Ok(true) => Ok(()),
            Ok(false) => Err(format!(
                "the kubelet would not see a mount at {}; set node.kubeletDir to the kubelet's --root-dir, which \
                 needs a shared mount on the node (`mount --make-rshared /`) and `mountPropagation: Bidirectional`",
                path.display()
            )),
            Err(error) => {
                let hint = error.hint().to_owned();
                Err(format!(
                    "cannot check mount propagation: {:#}; {hint}",
                    anyhow::Error::from(error)
                ))
            }
        }
    }
}

pub(super) struct Prerequisites {
    pub(super) driver: Option<Driver>,
    pub(super) allows_mount_loss: bool,
    /// `None` under another orchestrator.
    pub(super) kubelet_directory: Option<PathBuf>,
    /// The outcome of the latest registration.
    pub(super) registration: Mutex<Option<Result<(), String>>>,
}

impl Prerequisites {
    /// Records the kubelet that has accepted the plugin, or its refusal.
    pub(super) fn set_registration(&self, kubelet: Result<Caller, String>) {
        let Some(directory) = &self.kubelet_directory else { return };
        let outcome = kubelet.and_then(|kubelet| kubelet.check_sees(&directory.join("pods")));
        *self.registration.lock().unwrap_or_else(PoisonError::into_inner) = Some(outcome);
        if let Err(problem) = self.check() {
            tracing::warn!("this node is not ready: {problem}");
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let can_hand_over = Driver::select(self.driver).and_then(Driver::can_hand_over);
        let can_hand_over = can_hand_over
            .map_err(|error| format!("{error}; load the kernel modules fuse and loop, or nbd"))?;
        if !can_hand_over && !self.allows_mount_loss {
            return Err("on this kernel, each restart of the node plugin ends all mounts; run `modprobe nbd` on the \
                        node, use Linux 6.9, or set node.allowMountLoss=true"
                .to_owned());
        }
        let Some(directory) = &self.kubelet_directory else { return Ok(()) };
        let sockets = fs::read("/proc/net/unix").unwrap_or_default();
        check_directory(directory, &String::from_utf8_lossy(&sockets))?;
        let registration = self.registration.lock().unwrap_or_else(PoisonError::into_inner);
        registration.clone().unwrap_or_else(|| {
            Err(format!(
                "no kubelet has registered the plugin in {} yet; node.kubeletDir must be the kubelet's --root-dir",
                directory.display()
            ))
        })
    }
}

/// A kubelet listens in `ROOT/pod-resources`, and the kernel's table of sockets has that path as the kubelet spells
/// it. Its command line would not do, because distributions embed the kubelet in other programs.
fn check_directory(configured: &Path, sockets: &str) -> Result<(), String> {
    let paths = sockets.lines().filter_map(|line| Some(Path::new(&line[line.find(" /")? + 1..])));
    let directories = paths.filter_map(Path::parent).filter(|path| path.ends_with("pod-resources"));
    let roots: Vec<_> = directories.filter_map(Path::parent).collect();
    match roots.first() {
        Some(root) if !roots.contains(&configured) => Err(format!(
            "the kubelet's directory is not {}; set node.kubeletDir={}",
            configured.display(),
            root.display()
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_directory_is_compared_with_the_path_of_its_socket() {
        let check = |path: &str| {
            let sockets = format!("0: 2 0 10000 0001 01 7\n0: 2 0 10000 0001 01 8 {path}\n");
            check_directory(Path::new("/var/lib/kubelet"), &sockets)
        };
        for path in ["/var/lib/kubelet/pod-resources/123", "/run/a.sock", "@/a/pod-resources/1"] {
            assert_eq!(check(path), Ok(()), "{path}");
        }
        let problem = check("/var/my snap/kubelet/pod-resources/123").unwrap_err();
        assert!(problem.ends_with("set node.kubeletDir=/var/my snap/kubelet"), "{problem}");
    }
}
