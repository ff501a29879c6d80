#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The parameters of a storage class.

use std::{collections::BTreeMap, fmt::Display, str::FromStr, time::Duration};

use tidewater_proto::{
    erasure::Scheme,
    rpc::{self, LimitSetting},
    units::{ByteSize, Span},
};

use crate::capability::FILE_SYSTEMS;

/// The file system, as a parameter and in the volume context.
pub(crate) const FS_TYPE: &str = "fsType";
/// What happens to the pods of a lost node, as a parameter and in the volume context.
pub(crate) const ON_NODE_LOSS: &str = "onNodeLoss";
pub(crate) const EVICT: &str = "evict";
pub(crate) const ENCRYPTED: &str = "encrypted";

/// Kubernetes reserves this prefix. Its sidecars use it for the names of the objects behind a request.
pub(crate) const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
const OBJECT_NAMES: [&str; 3] = ["pv/name", "pvc/name", "pvc/namespace"];

const REPLICAS_MAX: u32 = 5;
const COLD_AFTER_MIN: Duration = Duration::from_secs(1);
/// A claim cannot ask for coding, so a class always codes by age.
const ERASURE_COLD_AFTER_DEFAULT_MS: u64 = 24 * 60 * 60 * 1_000;

type Setter = fn(&mut Parameters, &str) -> Result<(), String>;

/// The parameters that are not in the table of per-volume settings.
const SETTERS: [(&str, Setter); 13] = [
    ("replicas", |p, text| replicas(text).map(|count| p.replicas = Some(count))),
    (FS_TYPE, |p, text| choice(text, &FILE_SYSTEMS).map(|name| p.file_system = Some(name))),
    ("tier", |p, text| tier(text).map(|tier| p.tiering.set_pin(tier))),
    ("fastQuota", |p, text| bytes(text).map(|quota| p.tiering.fast_quota_bytes = Some(quota))),
    ("tierColdAfter", |p, text| cold_after_ms(text).map(|ms| p.tiering.cold_after_ms = Some(ms))),
    ("erasure", |p, text| scheme(text).map(|scheme| p.scheme = scheme)),
    ("erasureColdAfter", |p, text| cold_after_ms(text).map(|ms| p.code_after_ms = Some(ms))),
    ("sloP99", |p, text| micros(text).map(|us| p.slo.p99_us = Some(us))),
    ("sloIops", |p, text| count(text).map(|iops| p.slo.iops = Some(iops))),
    ("sloBandwidth", |p, text| rate(text).map(|rate| p.slo.bytes_per_second = Some(rate))),
    ("policy", |p, text| policy(text).map(|name| p.policy = Some(name))),
    (ENCRYPTED, |p, text| {
        choice(text, &["true", "false"]).map(|on| p.encrypted = Some(on == "true"))
    }),
    (ON_NODE_LOSS, |p, text| choice(text, &["wait", EVICT]).map(|what| p.node_loss = Some(what))),
];

enum Parameter {
    Own(Setter),
    Setting(LimitSetting),
}

/// Every parameter, with its name.
fn known() -> impl Iterator<Item = (&'static str, Parameter)> {
    let own = SETTERS.into_iter().map(|(name, set)| (name, Parameter::Own(set)));
    let settings = LimitSetting::ALL
        .iter()
        .map(|&setting| (setting.definition().parameter, Parameter::Setting(setting)));
    own.chain(settings)
}

/// The settings of a new volume. A policy that equals its default is not set.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Parameters {
    /// If unset, the cluster's default applies.
    pub(crate) replicas: Option<u32>,
    pub(crate) file_system: Option<&'static str>,
    pub(crate) tiering: rpc::TierPolicy,
    pub(crate) slo: rpc::Slo,
    pub(crate) limits: Vec<rpc::LimitChange>,
    /// If unset, a volume is encrypted exactly if its request has a key.
    pub(crate) encrypted: Option<bool>,
    /// The name of a protection policy.
    pub(crate) policy: Option<String>,
    scheme: Option<Scheme>,
    code_after_ms: Option<u64>,
    node_loss: Option<&'static str>,
}

impl Parameters {
    /// Accepts names in any letter case, and with hyphens or underscores. The error names the parameter.
    pub(crate) fn parse(given: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut parameters = Self::default();
        let mut seen = BTreeMap::new();
        for (key, value) in given {
            let spelling = match key.strip_prefix(RESERVED_PREFIX) {
                Some(name) if OBJECT_NAMES.contains(&name) => continue,
                Some("fstype") => FS_TYPE.to_owned(),
                _ => key.trim().replace(['-', '_'], ""),
            };
            let found = known().find(|(name, _)| name.eq_ignore_ascii_case(&spelling));
            let Some((name, parameter)) = found else {
                let names = known().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
                return Err(format!("unknown parameter {key:?}; the parameters are {names}"));
            };
            if let Some((other, _)) = seen.insert(name, (key, value)).filter(|old| old.1 != value) {
                return Err(format!("the parameters {other:?} and {key:?} disagree; remove one"));
            }
            let applied = match parameter {
                Parameter::Own(set) => set(&mut parameters, value.trim()),
                Parameter::Setting(setting) => parameters.limit(setting, value),
            };
            applied.map_err(|reason| format!("invalid parameter {key:?} = {value:?}: {reason}"))?;
        }
        parameters.check_combination()?;
        Ok(parameters)
    }

    fn check_combination(&self) -> Result<(), String> {
        let is_placed = self.tiering.fast_quota_bytes.or(self.tiering.cold_after_ms).is_some();
        if self.tiering.pin() != rpc::Tier::Unspecified && is_placed {
            let problem =
                r#"the parameter "tier" cannot be combined with "fastQuota" or "tierColdAfter""#;
            return Err(problem.to_owned());
        }
        match self.scheme {
            None if self.code_after_ms.is_some() => {
                Err(r#"the parameter "erasureColdAfter" needs "erasure", such as 4+2"#.to_owned())
            }
            _ => self.replicas.map_or(Ok(()), |replicas| self.check_replicas(replicas)),
        }
    }

    /// Checks that the other parameters suit a volume with this many replicas.
    pub(crate) fn check_replicas(&self, replicas: u32) -> Result<(), String> {
        match self.scheme {
            Some(scheme) if replicas <= u32::from(scheme.parity) => Err(format!(
                r#"the parameter "erasure" = "{scheme}" needs "replicas" of at least {}"#,
                scheme.parity + 1
            )),
            _ => Ok(()),
        }
    }

    fn limit(&mut self, setting: LimitSetting, text: &str) -> Result<(), String> {
        let change = setting.parse(text).map_err(|error| error.to_string())?;
        if change.value.is_some() && !self.limits.contains(&change) {
            self.limits.push(change);
        }
        Ok(())
    }

    pub(crate) fn erasure(&self) -> Option<rpc::ErasurePolicy> {
        let cold_after_ms = self.code_after_ms.or(Some(ERASURE_COLD_AFTER_DEFAULT_MS));
        self.scheme.map(|scheme| rpc::ErasurePolicy { scheme: Some(scheme.into()), cold_after_ms })
    }

    /// The settings that the orchestrator stores with the volume, because Tidewater does not.
    pub(crate) fn context(&self) -> BTreeMap<String, String> {
        let settings = [(FS_TYPE, self.file_system), (ON_NODE_LOSS, self.node_loss)];
        settings.into_iter().filter_map(|(key, value)| Some((key.into(), value?.into()))).collect()
    }
}

fn parsed<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn positive(value: u64) -> Result<u64, String> {
    if value == 0 { Err("the value must be above 0".to_owned()) } else { Ok(value) }
}

fn count(text: &str) -> Result<u64, String> {
    positive(text.parse().map_err(|_| "expected a whole number".to_owned())?)
}

fn replicas(text: &str) -> Result<u32, String> {
    let replicas = text.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count));
    replicas.ok_or_else(|| format!("expected a number from 1 to {REPLICAS_MAX}"))
}

fn choice(text: &str, choices: &[&'static str]) -> Result<&'static str, String> {
    let chosen = choices.iter().find(|choice| choice.eq_ignore_ascii_case(text));
    chosen.copied().ok_or_else(|| format!("expected one of {}", choices.join(", ")))
}

fn policy(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("expected a name from `tidewater policy list`".to_owned());
    }
    Ok(text.to_owned())
}

fn tier(text: &str) -> Result<rpc::Tier, String> {
    let name = choice(text, &["nvme", "ssd", "hdd"])?.to_ascii_uppercase();
    Ok(rpc::Tier::from_str_name(&name).unwrap_or_default())
}

fn bytes(text: &str) -> Result<u64, String> {
    parsed(text).map(|ByteSize(bytes)| bytes)
}

fn rate(text: &str) -> Result<u64, String> {
    positive(bytes(text.strip_suffix("/s").unwrap_or(text))?)
}

fn micros(text: &str) -> Result<u64, String> {
    positive(parsed::<Span>(text)?.0.as_micros() as u64)
}

fn cold_after_ms(text: &str) -> Result<u64, String> {
    let Span(span) = parsed(text)?;
    if span < COLD_AFTER_MIN {
        return Err("the duration must be at least 1s".to_owned());
    }
    Ok(span.as_millis() as u64)
}

fn scheme(text: &str) -> Result<Option<Scheme>, String> {
    if choice(text, &["off", "none"]).is_ok() { Ok(None) } else { parsed(text).map(Some) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Parameters, String> {
        Parameters::parse(&pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect())
    }

    #[test]
    fn names_and_values_may_be_spelled_in_several_ways() {
        let plain = parse(&[("fsType", "xfs"), ("tier", "ssd"), ("sloBandwidth", "100MiB")]);
        let varied = parse(&[
            ("csi.storage.k8s.io/fstype", "XFS"),
            ("csi.storage.k8s.io/pvc/name", "data"),
            ("Tier", " SSD "),
            ("slo-bandwidth", "100Mi/s"),
            ("iops_limit", "none"),
        ]);
        assert_eq!(plain, varied);
        let plain = plain.unwrap();
        assert_eq!((plain.replicas, plain.tiering.pin()), (None, rpc::Tier::Ssd));
        assert_eq!(plain.slo.bytes_per_second, Some(100 << 20));
        assert_eq!(plain.context(), [(FS_TYPE.to_owned(), "xfs".to_owned())].into());
    }

    #[test]
    fn a_refusal_names_the_parameter() {
        for pairs in [
            &[("replica", "3")][..],
            &[("csi.storage.k8s.io/provisioner-secret-name", "x")],
            &[("policy", " ")],
            &[("replicas", "0")],
            &[("replicas", "6")],
            &[("sloP99", "0ms")],
            &[("weight", "0")],
            &[("tierColdAfter", "1ms")],
            &[("erasureColdAfter", "1h")],
            &[("erasure", "4+2"), ("replicas", "2")],
            &[("tier", "hdd"), ("fastQuota", "1Gi")],
            &[("fsType", "xfs"), ("csi.storage.k8s.io/fstype", "ext4")],
        ] {
            let refusal = parse(pairs).unwrap_err();
            assert!(
                pairs.iter().all(|(key, _)| refusal.contains(&format!("{key:?}"))),
                "{refusal}"
            );
        }
    }

    proptest! {
        #[test]
        fn any_value_is_accepted_or_refused_by_name(
            index in 0..known().count(),
            value in "[0-9]{0,22}[.+]?[0-9]{0,2}(ms|s|d|Mi|TB|/s|é|)",
        ) {
            let (name, _) = known().nth(index).unwrap();
            let refusal = parse(&[(name, &value)]).err();
            prop_assert!(refusal.is_none_or(|refusal| refusal.contains(name)));
        }
    }
}
