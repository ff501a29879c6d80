//! The Identity service, which the controller and the node plugin both serve.

use tonic::{Request, Response, Status};

use crate::{
    DRIVER,
    spec::{
        self,
        identity_server::{self, IdentityServer},
        plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion},
    },
};

pub(crate) struct Identity;

pub(crate) fn service() -> IdentityServer<Identity> {
    IdentityServer::new(Identity)
}

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(
        &self,
        _: Request<spec::GetPluginInfoRequest>,
    ) -> Result<Response<spec::GetPluginInfoResponse>, Status> {
        Ok(Response::new(spec::GetPluginInfoResponse {
            name: DRIVER.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<spec::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<spec::GetPluginCapabilitiesResponse>, Status> {
        let kinds = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::VolumeExpansion(VolumeExpansion {
                r#type: volume_expansion::Type::Online.into(),
            }),
        ];
        let capabilities = kinds.map(|kind| spec::PluginCapability { r#type: Some(kind) }).into();
        Ok(Response::new(spec::GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Succeeds during an outage of the cluster too, because orchestrators restart a plugin whose probe fails.
    async fn probe(
        &self,
        _: Request<spec::ProbeRequest>,
    ) -> Result<Response<spec::ProbeResponse>, Status> {
        Ok(Response::new(spec::ProbeResponse { ready: Some(true) }))
    }
}
