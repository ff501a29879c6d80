//! The driver's Prometheus metrics. See docs/reference/metrics.md.

use std::{
    sync::LazyLock,
    task::{Context, Poll},
    time::Instant,
};

use prometheus_client::metrics::{
    counter::Counter, family::Family, gauge::Gauge, histogram::Histogram,
};
use tidewater_client::metrics::Exposition;
use tonic::{
    Code, Status,
    codegen::{BoxFuture, Service, http},
    server::NamedService,
};

const BUCKETS_SECONDS: [f64; 10] = [0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 90.0];

type Labels = Vec<(&'static str, String)>;

pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    build: Family::default(),
    operations: Family::new_with_constructor(|| Histogram::new(BUCKETS_SECONDS)),
    events: Family::default(),
    active: Gauge::default(),
    nodes_needed: Gauge::default(),
});

pub(crate) struct Metrics {
    build: Family<Labels, Gauge>,
    operations: Family<Labels, Histogram>,
    events: Family<Labels, Counter>,
    pub(crate) active: Gauge,
    pub(crate) nodes_needed: Gauge,
}

impl Metrics {
    pub(crate) fn set_role(&self, role: &str) {
        let labels =
            vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("role", role.to_owned())];
        self.build.get_or_create(&labels).set(1);
    }

    pub(crate) fn count_operation(&self, method: &str, failure: Option<&Status>, began: Instant) {
        let code = failure.map_or(Code::Ok, Status::code);
        // Callers choose the names of unknown methods, so their number has no bound.
        if code != Code::Unimplemented {
            let labels = vec![("method", method.to_owned()), ("code", format!("{code:?}"))];
            self.operations.get_or_create(&labels).observe(began.elapsed().as_secs_f64());
        }
    }

    pub(crate) fn count_event(&self, reason: &str) {
        self.events.get_or_create(&vec![("reason", reason.to_owned())]).inc();
    }

    pub(crate) fn encode(&self) -> String {
        let mut out = Exposition::default();
        out.register("tidewater_build_info", "Version and role; always 1.", &self.build);
        let help = "Duration of CSI operations.";
        out.register("tidewater_csi_operation_seconds", help, &self.operations);
        let help = "Events and failures of the Kubernetes loops.";
        out.register("tidewater_csi_events_total", help, &self.events);
        let help = "1 on the active controller.";
        out.register("tidewater_csi_controller_active", help, &self.active);
        let help = "Nodes whose drain would wait.";
        out.register("tidewater_csi_nodes_needed", help, &self.nodes_needed);
        out.finish()
    }
}

/// Counts every call of a gRPC service as an operation.
#[derive(Clone)]
pub(crate) struct Measured<S>(pub(crate) S);

impl<S: NamedService> NamedService for Measured<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, In, Out> Service<http::Request<In>> for Measured<S>
where
    S: Service<http::Request<In>, Response = http::Response<Out>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let began = Instant::now();
        let call = self.0.call(request);
        Box::pin(async move {
            let response = call.await?;
            // A failed unary call has its status in the headers.
            METRICS.count_operation(
                &method,
                Status::from_header_map(response.headers()).as_ref(),
                began,
            );
            Ok(response)
        })
    }
}
