//! Registers the plugin with the kubelet, which calls every socket that appears in its registration directory.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::ensure;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{Request, Response, Status, transport::Server};

use super::{
    prerequisites::{Caller, Prerequisites},
    socket,
};
use crate::{
    DRIVER,
    kubelet::{
        InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
        registration_server::{Registration, RegistrationServer},
    },
};

/// A kubelet that has not answered after this long may have missed the socket.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);

/// The kubelet sends a socket's percent-encoded path as the HTTP/2 `:authority`. That is valid only as user
/// information, so the last escape must be followed by an `@`.
pub(super) fn check_socket(path: &Path) -> anyhow::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    ensure!(
        path.is_absolute() && name.contains('@'),
        "the kubelet cannot call {}; give --socket an absolute path whose file name contains @, such as \
         /var/lib/kubelet/plugins/{DRIVER}/tidewater@csi.sock",
        path.display()
    );
    Ok(())
}

struct Registrar {
    endpoint: String,
    prerequisites: Arc<Prerequisites>,
    /// The kubelet's latest verdict.
    is_registered: watch::Sender<Option<bool>>,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: DRIVER.to_owned(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let kubelet = Caller::of(&request);
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        if plugin_registered {
            tracing::info!("registered with the kubelet");
        } else {
            tracing::warn!(error, "the kubelet refused the registration; trying again");
        }
        let refusal = || format!("the kubelet has refused the plugin: {error}");
        self.prerequisites
            .set_registration(plugin_registered.then_some(kubelet).ok_or_else(refusal));
        self.is_registered.send_replace(Some(plugin_registered));
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// Deleting the socket withdraws the registration.
struct Registered(PathBuf);

impl Drop for Registered {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.0));
    }
}

/// Keeps the plugin at `endpoint` registered until the future is dropped. Returns only an error.
pub(super) async fn run(
    directory: &Path,
    endpoint: &Path,
    prerequisites: &Arc<Prerequisites>,
) -> anyhow::Result<()> {
    let socket = Registered(directory.join(format!("{DRIVER}@reg.sock")));
    loop {
        let (is_registered, mut verdict) = watch::channel(None);
        let registrar = Registrar {
            endpoint: endpoint.display().to_string(),
            prerequisites: Arc::clone(prerequisites),
            is_registered,
        };
        let routes = Server::builder().add_service(RegistrationServer::new(registrar));
        let failed = async {
            if timeout(ANSWER_TIMEOUT, verdict.wait_for(Option::is_some)).await.is_err() {
                return tracing::warn!(directory = %directory.display(), "no kubelet has answered");
            }
            drop(verdict.wait_for(|verdict| *verdict == Some(false)).await);
            sleep(REFUSAL_PAUSE).await;
        };
        tokio::select! {
            served = socket::serve_while_present(&socket.0, routes) => served?,
            () = failed => {}
        }
    }
}
