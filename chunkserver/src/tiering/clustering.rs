//! Fits the classes with k-means.

use linfa::{DatasetBase, traits::Fit as _};
use linfa_clustering::{KMeans, KMeansInit};
use ndarray::{Array2, arr2};

use super::classes::{COLD, Classes, Features, HOT, WARM, absolute_class, temperature};

/// Fewer samples use the fixed thresholds.
const SAMPLES_MIN: usize = 12;
/// A cluster this close in temperature to a hotter one shares its class, so a uniform load is not split by noise.
const SEPARATION: f32 = 1.0;
const ITERATIONS_MAX: u64 = 30;

/// Clusters a sample of the reused chunks. The result does not depend on the order of the sample.
pub fn fit(mut samples: Vec<Features>) -> Classes {
    samples.retain(|features| features.iter().all(|feature| feature.is_finite()));
    if samples.len() < SAMPLES_MIN {
        return Classes::default();
    }
    let hotter_first = |a: &Features, b: &Features| {
        temperature(b).total_cmp(&temperature(a)).then(a.partial_cmp(b).expect("finite"))
    };
    samples.sort_by(hotter_first);
    let seeds = [0, samples.len() / 2, samples.len() - 1].map(|at| samples[at]);
    let model = KMeans::params(seeds.len())
        .init_method(KMeansInit::Precomputed(arr2(&seeds)))
        .n_runs(1)
        .max_n_iterations(ITERATIONS_MAX)
        .fit(&DatasetBase::from(Array2::from(samples)));
    let Ok(model) = model else { return Classes::default() };
    let clusters = model.centroids().rows().into_iter().zip(model.cluster_count());
    let mut centres: Vec<Features> = clusters
        .filter(|(_, count)| **count > 0.0)
        .map(|(centre, _)| std::array::from_fn(|feature| centre[feature]))
        .collect();
    centres.sort_by(hotter_first);
    let mut class = HOT;
    let mut above = None;
    let label = |centre: Features| {
        let own = temperature(&centre);
        if above.replace(own).is_some_and(|above| above - own >= SEPARATION) {
            class += 1;
        }
        // The hottest cluster of an idle server is not hot, and the coldest of a busy server is not cold.
        let absolute = absolute_class(own);
        let coldest = if absolute == HOT { WARM } else { COLD };
        (centre, class.clamp(absolute, coldest))
    };
    Classes(centres.into_iter().map(label).collect())
}
