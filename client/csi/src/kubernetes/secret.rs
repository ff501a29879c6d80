//! The Secret that a storage class names for its encrypted volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret, SecretReference};
use kube::{Api, Client, ResourceExt as _};

use super::reconcile::Error;
use crate::{
    parameters::{ENCRYPTED, RESERVED_PREFIX},
    secrets,
};

/// The calls that need the volume's key, as they appear in the names of parameters. The last stands for all calls.
const CALLS_WITH_KEY: [&str; 4] = ["node-stage-", "node-publish-", "provisioner-", ""];
const CALLS_WITHOUT_KEY: [&str; 4] =
    ["controller-publish-", "controller-expand-", "controller-modify-", "node-expand-"];

/// The parameters with the name and the namespace of a call's Secret.
fn keys(call: &str) -> [String; 2] {
    ["name", "namespace"].map(|part| format!("{RESERVED_PREFIX}{call}secret-{part}"))
}

/// Removes the references from a class's `parameters`, and makes them demand encryption in their place.
pub(super) fn take_reference(
    parameters: &mut BTreeMap<String, String>,
    claim: &PersistentVolumeClaim,
    volume: &str,
) -> Result<Option<SecretReference>, String> {
    let mut found = None;
    for call in CALLS_WITH_KEY {
        let Some(reference) = take_pair(parameters, call, claim, volume)? else { continue };
        let [key, _] = keys(call);
        let (first_key, first) = found.get_or_insert_with(|| (key.clone(), reference.clone()));
        if *first != reference {
            return Err(format!(
                "the parameters {first_key:?} and {key:?} name different secrets, but one key must create and open a volume"
            ));
        }
    }
    for key in CALLS_WITHOUT_KEY.into_iter().flat_map(keys) {
        // The class's author may expect encryption, and must not get a plain volume.
        if parameters.remove(&key).is_some() && found.is_none() {
            let [needed, _] = keys(CALLS_WITH_KEY[0]);
            return Err(format!(
                "the parameter {key:?} encrypts nothing; add {needed:?}, or remove it"
            ));
        }
    }
    if found.is_some() {
        parameters.entry(ENCRYPTED.to_owned()).or_insert_with(|| "true".to_owned());
    }
    Ok(found.map(|(_, reference)| reference))
}

/// Removes and expands the reference for one call.
fn take_pair(
    parameters: &mut BTreeMap<String, String>,
    call: &str,
    claim: &PersistentVolumeClaim,
    volume: &str,
) -> Result<Option<SecretReference>, String> {
    let [name_key, namespace_key] = keys(call);
    let (name, namespace) = match (parameters.remove(&name_key), parameters.remove(&namespace_key))
    {
        (None, None) => return Ok(None),
        (Some(name), Some(namespace)) => (name, namespace),
        _ => {
            return Err(format!(
                "the parameters {name_key:?} and {namespace_key:?} need each other"
            ));
        }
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
    Ok(Some(SecretReference {
        name: expand(&name_key, name)?,
        namespace: expand(&namespace_key, namespace)?,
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
    use crate::parameters::Parameters;

    const NAME: &str = "csi.storage.k8s.io/node-stage-secret-name";
    const NAMESPACE: &str = "csi.storage.k8s.io/node-stage-secret-namespace";

    #[test]
    fn the_usual_secret_parameters_are_accepted_if_they_agree() {
        let take = |calls: &[(&str, &str)]| {
            let mut parameters = BTreeMap::new();
            for &(call, name) in calls {
                parameters.insert(format!("csi.storage.k8s.io/{call}-secret-name"), name.into());
                parameters
                    .insert(format!("csi.storage.k8s.io/{call}-secret-namespace"), "shop".into());
            }
            let found = take_reference(&mut parameters, &PersistentVolumeClaim::default(), "pv")?;
            assert_eq!(Parameters::parse(&parameters).unwrap().encrypted, Some(true));
            Ok::<_, String>(found.unwrap().name.unwrap())
        };
        let usual = [
            ("provisioner", "pv"),
            ("node-publish", "${pv.name}"),
            ("node-stage", "pv"),
            ("node-expand", "other"),
        ];
        for calls in [&usual[..], &usual[..1], &usual[1..2]] {
            assert_eq!(take(calls).unwrap(), "pv");
        }
        assert!(take(&usual[3..]).unwrap_err().contains("encrypts nothing"));
        let refusal = take(&[("provisioner", "a"), ("node-stage", "b")]).unwrap_err();
        assert!(refusal.contains("different secrets"), "{refusal}");
    }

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
