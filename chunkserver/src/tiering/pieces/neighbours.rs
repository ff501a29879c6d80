//! Learns which pieces near a miss are read soon afterwards, and so how much a miss should read.
//!
//! Each miss opens a trial for its absent neighbours, whether or not they are loaded. Neighbours of the same *kind*
//! share a score. A kind combines the direction, the distance, the earlier reads of both pieces, and how many pieces
//! the reader has just passed.

use std::{collections::VecDeque, ops::Range};

use super::{CHUNK_PIECES, Cache, PieceId, Run};

/// The distance of the farthest neighbour.
const REACH: u32 = CHUNK_PIECES - 1;
/// A neighbour loses if it is still unread when this many later trials have begun.
const TRIALS_MAX: usize = 64;
/// The win rate from which a neighbour is worth its transfer and its space.
const WIN_RATE_MIN: f32 = 0.2;
/// The cost of reading across a resident piece, in misses.
const TRANSFER_COST: f32 = 0.05;
/// The losses that each kind starts with.
const PRIOR_LOSSES: f32 = 8.0;
/// Weight that a kind's score keeps at each outcome.
const MEMORY: f32 = 0.998;
/// The number of values of each part of a kind.
const APPROACHES: usize = 6;
const LIKENESSES: usize = 4;
const DIRECTIONS: usize = 2;
const DISTANCES: usize = REACH.ilog2() as usize + 1;

#[derive(Clone, Copy)]
enum Direction {
    Back,
    Ahead,
}

#[derive(Clone, Copy, Debug, Default)]
struct Score {
    wins: f32,
    outcomes: f32,
}

impl Score {
    fn record(&mut self, won: bool) {
        self.wins = self.wins * MEMORY + f32::from(won);
        self.outcomes = self.outcomes * MEMORY + 1.0;
    }

    /// The misses that loading a piece of this kind is expected to save, net of its cost.
    fn gain(self) -> f32 {
        self.wins / (self.outcomes + PRIOR_LOSSES) - WIN_RATE_MIN
    }
}

#[derive(Debug)]
struct Trial {
    centre: PieceId,
    /// The number and kind of each neighbour that has not been read yet.
    unread: Vec<(u32, usize)>,
}

#[derive(Debug)]
pub(super) struct Neighbours {
    scores: Vec<Score>,
    trials: VecDeque<Trial>,
}

impl Default for Neighbours {
    fn default() -> Self {
        let kinds = APPROACHES * LIKENESSES * DIRECTIONS * DISTANCES;
        Self { scores: vec![Score::default(); kinds], trials: VecDeque::new() }
    }
}

impl Neighbours {
    pub(super) fn begin_trial(&mut self, run: &Run, cache: &Cache) {
        if self.trials.len() == TRIALS_MAX
            && let Some(oldest) = self.trials.pop_front()
        {
            for (_, kind) in oldest.unread {
                self.scores[kind].record(false);
            }
        }
        let all = side(run, cache, Direction::Ahead).chain(side(run, cache, Direction::Back));
        let unread = all.filter_map(|(piece, kind)| Some((piece, kind?))).collect();
        self.trials.push_back(Trial { centre: run.first(), unread });
    }

    /// Scores the neighbours that a read touches.
    pub(super) fn read(&mut self, run: &Run) {
        for Trial { centre, unread } in &mut self.trials {
            let is_near = centre.piece.abs_diff(run.pieces.start) < CHUNK_PIECES + REACH;
            if is_near && centre.segment == run.segment {
                for (_, kind) in unread.extract_if(.., |(piece, _)| run.pieces.contains(piece)) {
                    self.scores[kind].record(true);
                }
            }
        }
    }

    /// Extends `run` on each side to the piece at which the expected gain is highest. The result may leave the chunk.
    pub(super) fn window(&self, run: &Run, cache: &Cache) -> Range<u32> {
        let extension = |direction| {
            let mut gain = 0.0;
            let mut best_gain = 0.0;
            let mut best_length = 0;
            for (length, (_, kind)) in (1..).zip(side(run, cache, direction)) {
                gain += kind.map_or(-TRANSFER_COST, |kind| self.scores[kind].gain());
                if gain > best_gain {
                    best_gain = gain;
                    best_length = length;
                }
            }
            best_length
        };
        run.pieces.start - extension(Direction::Back)..run.pieces.end + extension(Direction::Ahead)
    }
}

/// The neighbours on one side of `run`, the nearest first. An absent one has a kind.
fn side(
    run: &Run,
    cache: &Cache,
    direction: Direction,
) -> impl Iterator<Item = (u32, Option<usize>)> {
    let approach = approach(run.first(), cache);
    let count = cache.count(run.first());
    (1..=REACH).map_while(move |distance| {
        let piece = match direction {
            Direction::Back => run.pieces.start.checked_sub(distance)?,
            Direction::Ahead => run.pieces.end - 1 + distance,
        };
        let id = PieceId { segment: run.segment, piece };
        let kind = approach * LIKENESSES + likeness(count, cache.count(id));
        let kind = kind * DIRECTIONS + direction as usize;
        let kind = kind * DISTANCES + distance.ilog2() as usize;
        Some((piece, (!cache.contains(id)).then_some(kind)))
    })
}

/// Classifies a miss by whether its piece is new, and by the pieces just read before it: none, one or two, or more.
fn approach(id: PieceId, cache: &Cache) -> usize {
    let behind = (0..id.piece).rev().take(3).map(|piece| PieceId { piece, ..id });
    let passed = behind.take_while(|&id| cache.contains(id) && !cache.is_unread(id)).count();
    2 * passed.div_ceil(2) + usize::from(cache.count(id) > 0)
}

/// Classifies a neighbour by its count. Pieces that are read together have similar counts.
fn likeness(count: u8, neighbour: u8) -> usize {
    match neighbour {
        0 => 0,
        _ if neighbour.abs_diff(count) <= count / 4 => 1,
        _ if neighbour < count => 2,
        _ => 3,
    }
}
