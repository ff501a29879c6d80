//! A chunkserver's tiering metrics.

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::VolumeId,
    rpc,
    tiering::{CLASSES, TIERS},
};

use crate::metrics::Exposition;

pub(super) fn add(out: &mut Exposition, report: &rpc::TierReport, piece_bytes: u64) {
    let names = TIERS.map(|tier| tier.as_str_name().to_lowercase());
    let tiers = || names.iter().zip(&report.counters);
    let bytes = |chunks: u64| (chunks * CHUNK_BYTES) as f64;

    let help = "Chunk accesses by clients, by the tier that served them.";
    let family = out.counter("tidewater_tier_accesses_total", help);
    for (tier, counters) in tiers() {
        family.sample(&[("tier", tier)], counters.accesses as f64);
    }
    let recent: f64 = report.counters.iter().map(|counters| counters.recent_accesses).sum();
    let help = "The tier's share of recent chunk accesses, with a half-life of one minute.";
    let family = out.gauge("tidewater_tier_hit_ratio", help);
    for (tier, counters) in tiers() {
        family.sample(&[("tier", tier)], counters.recent_accesses / recent.max(f64::MIN_POSITIVE));
    }
    let help = "Chunks moved into or out of a tier.";
    let family = out.counter("tidewater_tier_moves_total", help);
    for (tier, counters) in tiers() {
        family.sample(&[("tier", tier), ("direction", "in")], counters.moves_in as f64);
        family.sample(&[("tier", tier), ("direction", "out")], counters.moves_out as f64);
    }
    let help = "Flash that holds copies of small parts of slow chunks.";
    out.gauge("tidewater_tier_piece_bytes", help).set(piece_bytes as f64);

    let volumes: Vec<_> =
        report.volumes.iter().map(|heat| (VolumeId(heat.volume).to_string(), heat)).collect();
    let help = "Bytes of a volume's replicas on a tier.";
    let family = out.gauge("tidewater_tier_volume_bytes", help);
    for (volume, heat) in &volumes {
        for (tier, &chunks) in names.iter().zip(&heat.tier_chunks).filter(|(_, n)| **n > 0) {
            family.sample(&[("volume", volume), ("tier", tier)], bytes(chunks));
        }
    }
    let help = "Bytes of a volume's primaries in a heat class.";
    let family = out.gauge("tidewater_tier_class_bytes", help);
    for (volume, heat) in &volumes {
        for (class, &chunks) in CLASSES.iter().zip(&heat.class_chunks).filter(|(_, n)| **n > 0) {
            family.sample(&[("volume", volume), ("class", class)], bytes(chunks));
        }
    }
    let mut benefit = |name, help, value: fn(&rpc::VolumeHeat) -> f64| {
        let family = out.counter(name, help);
        for (volume, heat) in volumes.iter().filter(|(_, heat)| heat.guessed_chunks > 0) {
            family.sample(&[("volume", volume)], value(heat));
        }
    };
    let help = "Chunks and pieces promoted on a guess.";
    benefit("tidewater_tier_guessed_chunks_total", help, |heat| heat.guessed_chunks as f64);
    let help = "First reads of guessed data that did not wait for a slower tier.";
    benefit("tidewater_tier_early_reads_total", help, |heat| heat.early_reads as f64);
    let help = "Guessed chunks and pieces that were evicted unread.";
    benefit("tidewater_tier_wasted_chunks_total", help, |heat| heat.wasted_chunks as f64);
    let help =
        "Estimated time that early reads would have waited, less the waiting that guesses caused.";
    benefit("tidewater_tier_saved_seconds_total", help, |heat| heat.saved_seconds);
    let misplaced = volumes.iter().map(|(_, heat)| heat.misplaced_chunks).sum();
    let help = "Bytes that are not on the tier that their policy requires.";
    out.gauge("tidewater_tier_misplaced_bytes", help).set(bytes(misplaced));

    let help = "Whether the device is being drained or kept empty.";
    let family = out.gauge("tidewater_device_draining", help);
    for usage in &report.devices {
        if let Some(device) = &usage.device {
            family.sample(&[("device", &device.name)], f64::from(u8::from(usage.draining)));
        }
    }
}
