//! Each server's expected utilisation step by step, for display.

use super::{Cluster, Table, Timeline};

/// Returns the utilisation of each server in the next `steps` steps, if nothing moves.
///
/// Beyond the forecast horizon, a step repeats the earlier cycles that the `history` of that many steps covers. It is
/// `None` if there is no such cycle: the planner counts a missing cycle as idle, which would read as a forecast of zero.
pub fn curves(
    cluster: &Cluster,
    timeline: &Timeline,
    steps: usize,
    history: usize,
) -> Vec<Vec<Option<f32>>> {
    let table = Table::new(cluster, timeline);
    let at = |row: &[f32], step: usize| {
        if step <= timeline.near {
            return Some(row[step]);
        }
        let period = timeline.period()?;
        let cycles = (history + (step - 1) % period) / period;
        let slots = timeline.cycle_slots_at(step).take(cycles);
        crate::median(&mut slots.map(|slot| row[slot]).collect::<Vec<_>>())
    };
    let curve = |server| (1..=steps).map(|step| at(table.row(server), step)).collect();
    (0..cluster.servers.len()).map(curve).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::{HORIZON, Server};

    #[test]
    fn steps_without_an_earlier_cycle_are_unknown() {
        let cluster = Cluster { servers: vec![Server::default()], ..Cluster::default() };
        let known = |timeline: &Timeline, history| {
            curves(&cluster, timeline, 288, history)[0].iter().flatten().count()
        };
        let daily = Timeline::predictive(300.0, Some(288), []);
        assert_eq!(
            [0, 100, 288].map(|history| known(&daily, history)),
            [HORIZON, HORIZON + 100, 288]
        );
        let reactive = Timeline::reactive(300.0);
        assert_eq!(known(&reactive, 1_000), reactive.near);
    }
}
