//! The gRPC services. Each has a table that passes every handler the [`Handles`] that it uses.

pub(crate) mod access;
mod attachments;
mod backups;
mod certificate_holders;
pub(crate) mod certificates;
mod clients;
mod cluster;
mod console;
mod enrolment;
mod erasure;
mod failover;
mod force;
mod gates;
pub(crate) mod handles;
mod handover;
mod health;
mod holders;
mod hosts;
mod iscsi;
mod jobs;
pub(crate) mod join;
mod keys;
mod labels;
mod layout;
mod limits;
mod lineage;
mod listing;
mod live;
mod local_address;
mod logins;
mod maintenance;
mod meta;
mod meta_probes;
mod migration;
mod outages;
mod policies;
mod predict;
mod quota;
mod replica_sets;
mod revocations;
mod security;
mod segments;
mod servers;
mod settings;
mod shares;
mod snapshot;
mod space;
mod standby;
mod telemetry;
mod tiering;
mod upgrade;
mod volumes;
mod watch;
mod webhooks;
mod wire;

use std::sync::Arc;

use tonic::{Response, Status, service::Routes};

use self::handles::Handles;
use crate::consensus::{Failure, Reply, caller::for_caller};

type Answer<T> = Result<Response<T>, Status>;
type PendingAnswer<'a, T> = futures::future::BoxFuture<'a, Answer<T>>;

fn answer<T>(done: Reply<T>) -> Answer<T> {
    done.map(Response::new).map_err(Status::from)
}

/// Runs a multi-step change in its own task, so that it completes even if the caller disconnects.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Reply<T>> + Send + 'static,
) -> Reply<T> {
    tokio::spawn(for_caller(change)).await.unwrap_or(Err(Failure::Stopping))
}

/// The gRPC services other than `Raft`.
pub(crate) fn routes(handles: &Arc<Handles>) -> Routes {
    let mut routes = Routes::builder();
    backups::register(handles, &mut routes);
    certificates::register(handles, &mut routes);
    console::register(handles, &mut routes);
    erasure::register(handles, &mut routes);
    failover::register(handles, &mut routes);
    jobs::register(handles, &mut routes);
    holders::register(handles, &mut routes);
    hosts::register(handles, &mut routes);
    health::register(handles, &mut routes);
    keys::register(handles, &mut routes);
    maintenance::register(handles, &mut routes);
    meta::register(handles, &mut routes);
    meta_probes::register(handles, &mut routes);
    outages::register(handles, &mut routes);
    predict::register(handles, &mut routes);
    replica_sets::register(handles, &mut routes);
    revocations::register(handles, &mut routes);
    security::register(handles, &mut routes);
    settings::register(handles, &mut routes);
    snapshot::register(handles, &mut routes);
    standby::register(handles, &mut routes);
    telemetry::register(handles, &mut routes);
    tiering::register(handles, &mut routes);
    upgrade::register(handles, &mut routes);
    volumes::register(handles, &mut routes);
    routes.routes()
}

/// Implements a service and defines `register` for it. The row `method(a, b; Request) -> Message;` calls
/// `method(&handles.a, &handles.b, request)` in the invoking module, or in the module after `in`. A final block holds
/// the methods that do not fit a row, such as streams.
macro_rules! unary_service {
    (
        $service:path, $server:ty;
        $($method:ident($($handle:ident),+; $request:ident) -> $reply:ident $(in $module:ident)?;)+
        $({ $($others:tt)* })?
    ) => {
        struct Service(std::sync::Arc<$crate::service::handles::Handles>);

        #[tonic::async_trait]
        impl $service for Service {
            $(fn $method<'a: 'f, 'f>(
                &'a self,
                request: tonic::Request<tidewater_proto::rpc::$request>,
            ) -> $crate::service::PendingAnswer<'f, tidewater_proto::rpc::$reply> {
                // This inner function shortens compilation: without the method's lifetime bounds, rustc can cache
                // its check that the handles are `Send`.
                fn boxed(
                    handles: &$crate::service::handles::Handles,
                    request: tidewater_proto::rpc::$request,
                ) -> $crate::service::PendingAnswer<'_, tidewater_proto::rpc::$reply> {
                    Box::pin(async move {
                        $crate::service::answer($($module::)?$method($(&handles.$handle,)+ request).await)
                    })
                }
                boxed(&self.0, request.into_inner())
            })+

            $($($others)*)?
        }

        pub(super) fn register(
            handles: &std::sync::Arc<$crate::service::handles::Handles>,
            routes: &mut tonic::service::RoutesBuilder,
        ) {
            routes.add_service(<$server>::new(Service(std::sync::Arc::clone(handles))));
        }
    };
}
use unary_service;
