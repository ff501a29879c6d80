//! Provisions a volume for each claim of this driver.
//!
//! A finalizer holds the claim from before its volume is created until a persistent volume refers to that volume. The
//! volume is named after the claim's UID, so it can always be found again, and no crash can leak it.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::{
    core::v1::{
        CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim,
        PersistentVolumeClaimSpec, PersistentVolumeSpec, SecretReference,
    },
    storage::v1::StorageClass,
};
use kube::{
    Api, Resource as _, ResourceExt as _,
    api::{ObjectMeta, PostParams},
    runtime::events::EventType,
};

use super::{
    affinity, finalizer, quantity,
    reconcile::{Context, Error},
    resize, secret,
    source::{self, Source},
    volumes,
};
use crate::{
    DRIVER,
    parameters::Parameters,
    spec::{
        self,
        volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode},
    },
};

const FINALIZER: &str = "csi.tidewater.dev/provisioning";
/// Kubernetes sets this when no existing volume fits a claim.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The scheduler sets this when a claim's first pod has a node.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// This older annotation takes precedence over the field.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

pub(super) async fn reconcile(
    claim: Arc<PersistentVolumeClaim>,
    context: Arc<Context>,
) -> Result<(), Error> {
    let object = claim.object_ref(&());
    if is_waiting(&claim) || finalizer::is_set(&*claim, FINALIZER) {
        context.reporting(object, "ProvisioningFailed", Box::pin(settle(&context, &claim))).await
    } else {
        context
            .reporting(object, "VolumeResizeFailed", Box::pin(resize::resize(&context, &claim)))
            .await
    }
}

/// The name of the persistent volume to which `claim` is bound.
pub(super) fn bound_to(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    claim.annotations().get(PROVISIONER).is_some_and(|name| name == DRIVER)
        && claim.metadata.deletion_timestamp.is_none()
        && bound_to(claim).is_none()
        && !claim.spec.as_ref().is_some_and(source::has_populator)
}

/// Leaves the claim with either a persistent volume or no volume at all, and then removes the finalizer.
async fn settle(context: &Context, cached: &PersistentVolumeClaim) -> Result<(), Error> {
    let namespace = cached.namespace().unwrap_or_default();
    let claims = Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), &namespace);
    // The cache may still show a claim whose volume has already been created and deleted.
    let Some(mut claim) = claims.get_opt(&cached.name_any()).await? else { return Ok(()) };
    let name = format!("pvc-{}", claim.uid().unwrap_or_default());
    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    if bound_to(&claim) != Some(name.as_str()) && volumes.get_opt(&name).await?.is_none() {
        if is_waiting(&claim) {
            let Some(plan) = ClaimRequest::new(context, &claim, &name).await? else {
                return Ok(());
            };
            claim = finalizer::set(&claims, claim, FINALIZER, true).await?;
            let created = context.controller.create(plan.request.clone()).await?;
            let note = format!("created volume {:?} for {name}", created.volume_id);
            volumes
                .create(&PostParams::default(), &plan.describe(context, &claim, created))
                .await?;
            let object = claim.object_ref(&());
            context.events.record(&object, EventType::Normal, "ProvisioningSucceeded", note).await;
        } else if finalizer::is_set(&claim, FINALIZER) {
            context.controller.delete(&context.controller.volume_id(&name)).await?;
        }
    }
    finalizer::set(&claims, claim, FINALIZER, false).await?;
    Ok(())
}

/// What a claim and its class ask for.
struct ClaimRequest {
    request: spec::CreateVolumeRequest,
    class: StorageClass,
    /// `None` for a raw block volume.
    file_system: Option<String>,
    secret: Option<SecretReference>,
}

impl ClaimRequest {
    /// Returns `None` while the claim waits for its first pod.
    async fn new(
        context: &Context,
        claim: &PersistentVolumeClaim,
        name: &str,
    ) -> Result<Option<Self>, Error> {
        let wanted = claim.spec.clone().unwrap_or_default();
        let class = class_of(context, claim).await?;
        if class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
            && !claim.annotations().contains_key(SELECTED_NODE)
        {
            return Ok(None);
        }
        let mut parameters = class.parameters.clone().unwrap_or_default();
        let refused = |reason: String| {
            Error::Refused(format!("storage class {:?}: {reason}", class.name_any()))
        };
        let secret = secret::take_reference(&mut parameters, claim, name).map_err(refused)?;
        let parsed = Parameters::parse(&parameters).map_err(refused)?;
        if wanted.selector.is_some() || wanted.volume_attributes_class_name.is_some() {
            let problem =
                "a claim with a selector or a volume attributes class cannot be provisioned";
            return Err(Error::Refused(problem.to_owned()));
        }
        let required_bytes = requested_bytes(&wanted)?;
        let Source { content, file_system } = source::resolve(context, claim).await?;
        // A clone has the file system of its source, whatever its class would have chosen.
        let file_system = file_system.or(parsed.file_system.map(str::to_owned));
        let file_system = (wanted.volume_mode.as_deref() != Some("Block"))
            .then(|| file_system.unwrap_or_else(|| "ext4".to_owned()));
        let modes = wanted.access_modes.unwrap_or_default();
        let secrets = match &secret {
            Some(reference) => secret::read(&context.client, reference).await?,
            None => BTreeMap::new(),
        };
        let request = spec::CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(spec::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: modes.iter().map(|m| capability(m, file_system.clone())).collect(),
            parameters,
            secrets,
            volume_content_source: content,
        };
        Ok(Some(Self { request, class, file_system, secret }))
    }

    /// The persistent volume for `created`, reserved for `claim`. Kubernetes then binds the two.
    fn describe(
        self,
        context: &Context,
        claim: &PersistentVolumeClaim,
        created: spec::Volume,
    ) -> PersistentVolume {
        let wanted = claim.spec.clone().unwrap_or_default();
        let node_affinity = affinity::of_volume(&context.node_labels, &self.class);
        PersistentVolume {
            metadata: ObjectMeta {
                name: Some(self.request.name),
                annotations: Some([(volumes::PROVISIONED_BY.to_owned(), DRIVER.to_owned())].into()),
                finalizers: Some(vec![volumes::FINALIZER.to_owned()]),
                ..ObjectMeta::default()
            },
            spec: Some(PersistentVolumeSpec {
                access_modes: wanted.access_modes,
                capacity: Some(quantity::resources(created.capacity_bytes)),
                claim_ref: Some(claim.object_ref(&())),
                csi: Some(CSIPersistentVolumeSource {
                    driver: DRIVER.to_owned(),
                    volume_handle: created.volume_id,
                    volume_attributes: Some(created.volume_context),
                    fs_type: self.file_system,
                    // Publishing stages the volume again after a reboot.
                    node_publish_secret_ref: self.secret.clone(),
                    node_stage_secret_ref: self.secret,
                    ..CSIPersistentVolumeSource::default()
                }),
                node_affinity,
                mount_options: self.class.mount_options,
                persistent_volume_reclaim_policy: self.class.reclaim_policy,
                storage_class_name: self.class.metadata.name,
                volume_mode: wanted.volume_mode,
                ..PersistentVolumeSpec::default()
            }),
            status: None,
        }
    }
}

async fn class_of(context: &Context, claim: &PersistentVolumeClaim) -> Result<StorageClass, Error> {
    let field = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref());
    let name = claim.annotations().get(CLASS).or(field).cloned().unwrap_or_default();
    let class = Api::<StorageClass>::all(context.client.clone()).get_opt(&name).await?;
    class
        .filter(|class| class.provisioner == DRIVER)
        .ok_or_else(|| Error::Refused(format!("there is no storage class {name:?} of {DRIVER}")))
}

pub(super) fn requested_bytes(wanted: &PersistentVolumeClaimSpec) -> Result<i64, Error> {
    let requests = wanted.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let too_large = || Error::Refused("the requested storage is out of range".to_owned());
    quantity::storage(requests).ok_or_else(too_large)
}

fn capability(mode: &str, file_system: Option<String>) -> spec::VolumeCapability {
    let mode = match mode {
        "ReadWriteOnce" => Mode::SingleNodeMultiWriter,
        "ReadWriteOncePod" => Mode::SingleNodeSingleWriter,
        "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
        "ReadWriteMany" => Mode::MultiNodeMultiWriter,
        _ => Mode::Unknown,
    };
    let access_type = file_system.map_or(AccessType::Block(BlockVolume {}), |fs_type| {
        AccessType::Mount(MountVolume { fs_type, mount_flags: Vec::new() })
    });
    let access_mode = Some(AccessMode { mode: mode.into() });
    spec::VolumeCapability { access_type: Some(access_type), access_mode }
}
