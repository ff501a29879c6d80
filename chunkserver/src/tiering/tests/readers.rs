//! The precedence of a primary's readers over writers and secondaries.

use super::*;

/// Volume 1 is a primary and volume 2 a secondary. Neither has a chunk on the fastest tier.
fn model() -> Model {
    let mut model = Model::new([20, 0, 999], 100);
    model.chunks.secondary = Some(2);
    model.wait(2);
    model
}

/// Imports the heat of 16 chunks of volume 2, which its primary has read far more often than any test reads.
fn receive_heat(model: &mut Model) {
    let mut primary = Model::new([20, 0, 999], 100);
    primary.heat(&[2], 0..16, 100);
    let records = primary.policy.export((2, 0), primary.now).unwrap();
    model.policy.import((2, 0), &records, model.now, &model.chunks);
    model.wait(3);
}

fn write(model: &mut Model, volume: u64, chunks: Range<u64>, rounds: u64) {
    for _ in 0..rounds {
        for chunk in chunks.clone() {
            model.access(volume, chunk * CHUNK_BYTES, BLOCK, false);
        }
    }
    model.wait(2);
}

#[test]
fn a_secondary_gets_only_the_flash_that_primaries_leave() {
    let mut model = model();
    model.heat(&[1], 0..12, 5);
    receive_heat(&mut model);
    assert_eq!((model.count(1, 0..12, 0), model.count(2, 0..16, 0)), (12, 8));
    model.heat(&[1], 0..20, 5);
    assert_eq!(model.count(1, 0..20, 0), 20);
}

#[test]
fn a_secondary_competes_if_it_is_warmed_or_becomes_the_primary() {
    let changes: [fn(&mut Model); 3] = [
        |model| model.rule(2, Rule { prewarm: true, ..Rule::default() }),
        |model| model.policy.inventory.warms_secondaries = true,
        |model| model.chunks.secondary = None,
    ];
    for change in changes {
        let mut model = model();
        model.heat(&[1], 0..20, 5);
        receive_heat(&mut model);
        assert_eq!(model.count(2, 0..16, 0), 0);
        change(&mut model);
        model.wait(3);
        assert_eq!(model.count(2, 0..16, 0), 16);
    }
}

#[test]
fn writes_take_spare_flash_but_none_that_readers_need() {
    let mut model = Model::new([20, 0, 999], 100);
    model.heat(&[1], 0..12, 5);
    write(&mut model, 2, 0..20, 100);
    assert_eq!((model.count(1, 0..12, 0), model.count(2, 0..20, 0)), (12, 8));
    // New chunks start on the fastest tier, and a burst of writes does not hide a chunk's readers.
    write(&mut model, 1, 0..12, 20);
    for chunk in 100..140 {
        model.put(id(2, chunk), 0);
        write(&mut model, 2, chunk..chunk + 1, 100);
    }
    assert_eq!(model.count(1, 0..12, 0), 12);
}

#[test]
fn writes_take_the_flash_of_chunks_that_are_no_longer_read() {
    let mut model = Model::new([20, 0, 999], 100);
    model.heat(&[1], 0..20, 5);
    model.step(Duration::from_hours(6));
    write(&mut model, 2, 0..20, 100);
    assert_eq!(model.count(2, 0..20, 0), 20);
}
