//! The Secret that a storage class names for its encrypted volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret, SecretReference};
use kube::{Api, Client, ResourceExt as _};

use super::reconcile::Error;
use crate::{parameters::ENCRYPTED, secrets};

const NAME: &str = "csi.storage.k8s.io/node-stage-secret-name";
const NAMESPACE: &str = "csi.storage.k8s.io/node-stage-secret-namespace";

/// Removes the reference from a class's `parameters`, and makes them demand encryption in its place.
pub(super) fn take_reference(
    parameters: &mut BTreeMap<String, String>,
    claim: &PersistentVolumeClaim,
    volume: &str,
) -> Result<Option<SecretReference>, String> {
    let (name, namespace) = match (parameters.remove(NAME), parameters.remove(NAMESPACE)) {
        (None, None) => return Ok(None),
        (Some(name), Some(namespace)) => (name, namespace),
        _ => return Err(format!("the parameters {NAME:?} and {NAMESPACE:?} need each other")),
    };
    // A claim's author chooses its name, which therefore must not select a namespace.
    let name = name.replace("${pvc.name}", &claim.name_any());
    let expand = |key: &str, text: String| {
        let text = text.replace("${pvc.namespace}", &claim.namespace().unwrap_or_default());
        let text = text.replace("${pv.name}", volume).trim().to_owned();
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
        if text.is_empty() || !text.chars().all(is_name) {
            return Err(format!("the parameter {key:?} gives the invalid name {text:?}"));
        }
        Ok(Some(text))
    };
    parameters.entry(ENCRYPTED.to_owned()).or_insert_with(|| "true".to_owned());
    Ok(Some(SecretReference {
        name: expand(NAME, name)?,
        namespace: expand(NAMESPACE, namespace)?,
    }))
}

/// Returns the entries of the Secret that the driver uses.
pub(super) async fn read(
    client: &Client,
    reference: &SecretReference,
) -> Result<BTreeMap<String, String>, Error> {
    let [namespace, name] =
        [&reference.namespace, &reference.name].map(|part| part.as_deref().unwrap_or_default());
    let refused =
        |problem: &str| Error::Refused(format!("the secret {namespace}/{name} {problem}"));
    let secret = Api::<Secret>::namespaced(client.clone(), namespace).get_opt(name).await?;
    let data = secret.ok_or_else(|| refused("does not exist"))?.data.unwrap_or_default();
    let used = data.into_iter().filter(|(entry, _)| secrets::is_used(entry));
    // The kubelet can pass only text to the node plugin.
    let text =
        |bytes| String::from_utf8(bytes).map_err(|_| refused("must hold text, such as base64"));
    let entries: BTreeMap<_, _> =
        used.map(|(entry, value)| Ok((entry, text(value.0)?))).collect::<Result<_, Error>>()?;
    if entries.is_empty() {
        return Err(refused(r#"needs the entry "key" or "passphrase""#));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_expanded_and_demands_encryption() {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some("data".to_owned());
        claim.metadata.namespace = Some("shop".to_owned());
        let take = |pairs: &[(&str, &str)]| {
            let mut parameters = pairs.iter().map(|&(k, v)| (k.into(), v.into())).collect();
            let found = take_reference(&mut parameters, &claim, "pvc-1")?;
            Ok::<_, String>((found.and_then(|own| own.namespace.zip(own.name)), parameters))
        };
        assert_eq!(take(&[]), Ok((None, BTreeMap::new())));
        let (found, left) =
            take(&[(NAME, "${pvc.name}-key"), (NAMESPACE, "${pvc.namespace}")]).unwrap();
        assert_eq!(found, Some(("shop".to_owned(), "data-key".to_owned())));
        assert_eq!(left, [(ENCRYPTED.to_owned(), "true".to_owned())].into());
        for bad in [
            &[(NAME, "key")][..],
            &[(NAME, ""), (NAMESPACE, "shop")],
            &[(NAME, "key"), (NAMESPACE, "${pvc.name}")],
        ] {
            assert!(take(bad).is_err(), "{bad:?}");
        }
    }
}
