//! Keeps the pods of a volume on the nodes that can mount it.

use k8s_openapi::api::{
    core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, VolumeNodeAffinity},
    storage::v1::StorageClass,
};

fn one_of(key: &str, values: Vec<String>) -> NodeSelectorRequirement {
    NodeSelectorRequirement { key: key.to_owned(), operator: "In".to_owned(), values: Some(values) }
}

pub(super) fn parse_label(text: &str) -> Result<NodeSelectorRequirement, &'static str> {
    let (key, value) =
        text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("expected KEY=VALUE")?;
    Ok(one_of(key, vec![value.to_owned()]))
}

/// Selects the nodes that have all `labels` and lie in one of the class's allowed topologies.
pub(super) fn of_volume(
    labels: &[NodeSelectorRequirement],
    class: &StorageClass,
) -> Option<VolumeNodeAffinity> {
    let topologies = class.allowed_topologies.iter().flatten().map(|topology| {
        let required = topology.match_label_expressions.iter().flatten();
        required
            .map(|label| one_of(&label.key, label.values.clone()))
            .chain(labels.to_vec())
            .collect()
    });
    let mut terms: Vec<Vec<_>> = topologies.collect();
    if terms.is_empty() {
        terms.push(labels.to_vec());
    }
    terms.retain(|term| !term.is_empty());
    let term = |all| NodeSelectorTerm { match_expressions: Some(all), match_fields: None };
    (!terms.is_empty()).then(|| VolumeNodeAffinity {
        required: Some(NodeSelector { node_selector_terms: terms.into_iter().map(term).collect() }),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn every_allowed_topology_also_needs_the_plugin() {
        let [pool, east, west] =
            ["pool=db", "zone=east", "zone=west"].map(|text| parse_label(text).unwrap());
        let labels = [pool.clone()];
        let terms = |class: &StorageClass| {
            let terms = of_volume(&labels, class).unwrap().required.unwrap().node_selector_terms;
            terms.into_iter().filter_map(|term| term.match_expressions).collect::<Vec<_>>()
        };
        let mut class = StorageClass::default();
        assert_eq!(of_volume(&[], &class), None);
        assert_eq!(terms(&class), [[pool.clone()]]);
        let zone = |name| json!({ "matchLabelExpressions": [{ "key": "zone", "values": [name] }] });
        class.allowed_topologies = from_value(json!([zone("east"), zone("west")])).unwrap();
        assert_eq!(terms(&class), [[east, pool.clone()], [west, pool]]);
        assert!(parse_label("pool").is_err() && parse_label("=db").is_err());
    }
}
