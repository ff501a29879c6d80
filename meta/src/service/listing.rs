//! Selects one page of the volumes that match a request.

use tidewater_proto::{ids::VolumeId, labels::COUNT_MAX, rpc};

use super::labels::malformed;
use crate::state::{ClusterState, job::Task, outcome::Rejected, rows::VolumeRow};

pub(super) struct Page<'a> {
    pub(super) rows: Vec<&'a VolumeRow>,
    /// Empty on the last page.
    pub(super) next_token: String,
}

/// A volume's place in a listing. Volumes in the trash can share a name.
fn position(row: &VolumeRow) -> (&str, VolumeId) {
    (&row.name, row.id)
}

/// A token is the position of the previous page's last volume, so it remains valid if that volume is deleted.
fn parse_token(token: &str) -> Result<(&str, VolumeId), Rejected> {
    if token.is_empty() {
        return Ok(("", VolumeId(0)));
    }
    let parsed =
        token.split_once(':').and_then(|(id, name)| Some((name, VolumeId(id.parse().ok()?))));
    parsed
        .ok_or_else(|| Rejected::invalid("invalid page token: use the one from the previous page"))
}

fn passes(state: &ClusterState, volume: VolumeId, filter: &rpc::LabelFilter) -> bool {
    // An import has its labels from the start, but is not the volume that they describe until it has its name.
    let task = state.jobs.rows.get(&volume).map(|job| &job.task);
    !matches!(task, Some(Task::Import { .. })) && filter.matches(state.labels_of(volume))
}

pub(super) fn select<'a>(
    state: &'a ClusterState,
    request: &rpc::ListVolumesRequest,
) -> Result<Page<'a>, Rejected> {
    let rpc::ListVolumesRequest { trash, filters, prefix, page_token, limit } = request;
    if filters.len() > COUNT_MAX {
        return Err(Rejected::invalid(format!("a listing may have at most {COUNT_MAX} filters")));
    }
    filters.iter().try_for_each(rpc::LabelFilter::check).map_err(|error| malformed(&error))?;
    let after = parse_token(page_token)?;
    let limit = if *limit == 0 { usize::MAX } else { *limit as usize };

    let is_listed = |row: &&VolumeRow| {
        position(row) > after
            && row.name.starts_with(prefix)
            && filters.iter().all(|filter| passes(state, row.id, filter))
    };
    let mut rows: Vec<_> = if *trash {
        let trashed = state.index.trashed.iter().filter_map(|id| state.volumes.get(id));
        trashed.filter(is_listed).collect()
    } else {
        let names = state.index.names.range(after.0.max(prefix).to_owned()..);
        let names = names.take_while(|(name, _)| name.starts_with(prefix));
        let live = names.filter_map(|(_, id)| state.volumes.get(id));
        // One further volume shows that another page follows.
        live.filter(is_listed).take(limit.saturating_add(1)).collect()
    };
    rows.sort_by_key(|&row| position(row));
    let last = rows.get(limit - 1).filter(|_| rows.len() > limit);
    let next_token = last.map(|row| format!("{}:{}", row.id.0, row.name)).unwrap_or_default();
    rows.truncate(limit);
    Ok(Page { rows, next_token })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidewater_proto::labels::Labels;

    use super::*;
    use crate::{
        state::command::{Command, CreateVolume},
        testing::{World, volume},
    };

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_pages_hold_each_matching_volume_once_and_in_order(
            volumes in prop::collection::vec(("[ab:]{1,2}", any::<bool>(), any::<bool>()), 0..30),
            prefix in "[ab]?",
            trash: bool,
            limit in 0..4_u32,
        ) {
            let mut world = World::new(1);
            let mut expected = Vec::new();
            for (name, is_labelled, is_deleted) in volumes {
                let labels = Labels::from([("k".into(), is_labelled.to_string())]);
                let create = CreateVolume { labels, ..volume(&name, 1) };
                if world.run(Command::CreateVolume(create)).is_err() {
                    continue;
                }
                if is_labelled && is_deleted == trash && name.starts_with(&prefix) {
                    expected.push((name.clone(), world.state.last_volume_id()));
                }
                if is_deleted {
                    world.run(Command::DeleteVolume { name, keep_ms: 1 }).unwrap();
                }
            }
            expected.sort();

            let filters = vec!["k=true".parse().unwrap()];
            let page_token = String::new();
            let mut request = rpc::ListVolumesRequest { trash, filters, prefix, page_token, limit };
            let mut listed = Vec::new();
            loop {
                let page = select(&world.state, &request).unwrap();
                listed.extend(page.rows.iter().map(|row| (row.name.clone(), row.id.0)));
                if page.next_token.is_empty() {
                    prop_assert!(!page.rows.is_empty() || expected.is_empty());
                    break;
                }
                prop_assert_eq!(page.rows.len(), limit as usize);
                request.page_token = page.next_token;
            }
            prop_assert_eq!(listed, expected);
        }
    }

    #[test]
    fn a_malformed_token_or_filter_is_refused() {
        let state = World::new(1).state;
        let filter = |key: &str| rpc::LabelFilter { key: key.into(), ..Default::default() };
        for request in [
            rpc::ListVolumesRequest { page_token: "db".into(), ..Default::default() },
            rpc::ListVolumesRequest { filters: vec![filter("a b")], ..Default::default() },
            rpc::ListVolumesRequest { filters: vec![filter("a"); 65], ..Default::default() },
        ] {
            assert!(select(&state, &request).is_err(), "{request:?}");
        }
    }
}
