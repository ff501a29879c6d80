//! Registers each pod that has a published volume as an instance of its program, and reports its use of resources.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use tidewater_client::{Cluster, MetaCode, MetaError, rpc};
use tidewater_mount::Holder;
use tidewater_proto::numeric::Backoff;
use tokio::{runtime::Handle, sync::oneshot, task::spawn_blocking, time::sleep};

use super::{
    cgroup,
    workload::{PodName, Workloads},
};

const RETRY: Backoff<Duration> = Backoff::new(Duration::from_secs(1), Duration::from_mins(5));

pub(super) struct Programs {
    reporter: Arc<Reporter>,
    runtime: Handle,
    /// Dropping a sender ends its pod's task.
    pods: BTreeMap<PodName, oneshot::Sender<Infallible>>,
}

struct Reporter {
    cluster: Cluster,
    workloads: Arc<Workloads>,
    cgroup_root: PathBuf,
}

impl Programs {
    pub(super) fn new(cluster: Cluster, workloads: Arc<Workloads>, cgroup_root: PathBuf) -> Self {
        let reporter = Arc::new(Reporter { cluster, workloads, cgroup_root });
        Self { reporter, runtime: Handle::current(), pods: BTreeMap::new() }
    }

    /// Follows exactly these pods from now on.
    pub(super) fn set<'a>(&mut self, pods: impl Iterator<Item = &'a PodName>) {
        let pods: BTreeSet<_> = pods.collect();
        self.pods.retain(|pod, _| pods.contains(pod));
        for pod in pods {
            self.pods.entry(pod.clone()).or_insert_with(|| {
                let (sender, ended) = oneshot::channel();
                self.runtime.spawn(Arc::clone(&self.reporter).follow(pod.clone(), ended));
                sender
            });
        }
    }
}

impl Reporter {
    async fn follow(self: Arc<Self>, pod: PodName, mut ended: oneshot::Receiver<Infallible>) {
        let mut registered = None;
        let report = async {
            let mut failures = 0;
            while let Err(error) = self.report(&pod, &mut registered).await {
                tracing::warn!(pod = pod.name, "cannot profile a pod: {error:#}");
                sleep(RETRY.nth(failures)).await;
                failures = failures.saturating_add(1);
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = report => {}
            _ = &mut ended => {}
        }
        if let Some(holder) = registered
            && let Err(error) = self.unregister(&holder).await
            && error.code != MetaCode::NotFound
        {
            tracing::warn!(program = holder.program, pod = pod.name, %error, "cannot remove a pod's instance");
        }
    }

    /// Registers the pod's instance, and reports until the pod's cgroup is removed.
    async fn report(&self, pod: &PodName, registered: &mut Option<Holder>) -> anyhow::Result<()> {
        let Some(holder) = self.workloads.of_pod(pod).await? else { return Ok(()) };
        let holder = registered.insert(holder);
        let instance = rpc::Instance {
            id: holder.instance.clone(),
            host: tidewater_proto::host_name::current(),
            topology: Some(holder.topology()),
        };
        let request =
            rpc::RegisterProgramRequest { name: holder.program.clone(), instances: vec![instance] };
        self.cluster.register_program(request).await?;
        let root = self.cgroup_root.clone();
        let uid = pod.uid.clone();
        let target =
            spawn_blocking(move || cgroup::of_pod(&root, &uid)).await?.with_context(|| {
                format!(
                    "it has no cgroup below {}; check --cgroup-root",
                    self.cgroup_root.display()
                )
            })?;
        Ok(self.cluster.profile(&holder.program, &holder.instance, target)?.finished().await?)
    }

    /// Pods come and go under ever new names, so their instances and programs must not accumulate.
    async fn unregister(&self, holder: &Holder) -> Result<(), MetaError> {
        let name = || holder.program.clone();
        let request = rpc::RegisterProgramRequest { name: name(), instances: Vec::new() };
        let mut instances = self.cluster.register_program(request).await?.instances;
        // The next pod of a StatefulSet has the same name, and may already run elsewhere.
        let is_here = |found: &rpc::Instance| {
            found.id == holder.instance && found.host == tidewater_proto::host_name::current()
        };
        if let Some(index) = instances.iter().position(is_here) {
            let instance = instances.swap_remove(index).id;
            self.cluster
                .remove_program(rpc::RemoveProgramRequest { name: name(), instance })
                .await?;
        }
        if instances.is_empty() {
            let request = rpc::RemoveProgramRequest { name: name(), instance: String::new() };
            self.cluster.remove_program(request).await?;
        }
        Ok(())
    }
}
