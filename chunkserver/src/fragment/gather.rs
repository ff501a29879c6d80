//! Decides which fragments to ask for a piece: its own fragment first, and k others if that one is slow,
//! unavailable or damaged.

use super::{Layout, Piece};

/// What is known about one column of the stripe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Untried,
    /// Not yet asked, and recently slow or damaged.
    Suspect,
    Asked,
    /// Asked, but no longer counted on. An answer is still used.
    Overdue,
    Got(Piece),
    /// The fragment cannot be read now, but may return.
    Unavailable,
    /// The fragment's server has reported the blocks corrupt or lost.
    Failed,
}

/// The next step of a [`Gather`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Ask(usize),
    Wait,
    Found(Piece),
    /// Decode from these columns.
    Decode(Vec<(usize, Piece)>),
    /// Too few fragments are available now.
    Unavailable,
    /// Too few fragments are left.
    Lost,
}

/// One attempt to obtain blocks of a piece. Each column is asked at most once.
#[derive(Debug)]
pub(crate) struct Gather {
    target: usize,
    needed: usize,
    sources: Vec<Source>,
}

impl Gather {
    /// Starts gathering `blocks` blocks of the piece in column `target` of `stripe`.
    pub(crate) fn new(
        layout: Layout,
        (stripe, target): (u32, usize),
        blocks: usize,
        initial: impl Fn(usize) -> Source,
    ) -> Self {
        let source = |column| {
            let is_padding = stripe >= layout.pieces(column);
            if is_padding { Source::Got(Piece::zeroes(blocks)) } else { initial(column) }
        };
        Self { target, needed: layout.data, sources: (0..layout.columns()).map(source).collect() }
    }

    /// Records the outcome of asking `column`. Returns false if no answer was expected.
    pub(crate) fn answer(&mut self, column: usize, outcome: Source) -> bool {
        let open = self.sources.get_mut(column);
        let open = open.filter(|source| matches!(source, Source::Asked | Source::Overdue));
        open.map(|source| *source = outcome).is_some()
    }

    /// Stops counting on the columns that have not answered, and returns them.
    pub(crate) fn give_up_waiting(&mut self) -> Vec<usize> {
        let late: Vec<_> = self.columns(&Source::Asked).collect();
        for &column in &late {
            self.sources[column] = Source::Overdue;
        }
        late
    }

    /// Whether the piece's own fragment is known not to have the blocks.
    pub(crate) fn has_target_failed(&self) -> bool {
        self.sources[self.target] == Source::Failed
    }

    pub(crate) fn next(&mut self) -> Next {
        match &self.sources[self.target] {
            Source::Got(piece) => return Next::Found(piece.clone()),
            Source::Untried | Source::Suspect => return self.ask(self.target),
            Source::Asked => return Next::Wait,
            Source::Overdue | Source::Unavailable | Source::Failed => {}
        }
        let got = self.sources.iter().enumerate().filter_map(|(column, source)| match source {
            Source::Got(piece) => Some((column, piece)),
            _ => None,
        });
        let have = got.clone().count();
        if have >= self.needed {
            return Next::Decode(got.take(self.needed).map(|(c, p)| (c, p.clone())).collect());
        }
        let left = self.sources.len() - self.columns(&Source::Failed).count();
        if self.has_target_failed() && left < self.needed {
            return Next::Lost;
        }
        let asked = self.columns(&Source::Asked).count();
        let unasked = self.columns(&Source::Untried).chain(self.columns(&Source::Suspect)).next();
        match unasked {
            Some(column) if have + asked < self.needed => self.ask(column),
            _ if asked > 0 || self.sources.contains(&Source::Overdue) => Next::Wait,
            _ => Next::Unavailable,
        }
    }

    /// A suspect is asked like any other column, which shows when it recovers, but nothing waits for it.
    fn ask(&mut self, column: usize) -> Next {
        let source = &mut self.sources[column];
        *source = if *source == Source::Suspect { Source::Overdue } else { Source::Asked };
        Next::Ask(column)
    }

    fn columns<'a>(&'a self, state: &'a Source) -> impl Iterator<Item = usize> + 'a {
        (0..self.sources.len()).filter(move |&column| self.sources[column] == *state)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LAYOUT: Layout = Layout { data: 4, parity: 2, chunks: 5 };

    fn asked(gather: &mut Gather) -> Vec<usize> {
        let next = || if let Next::Ask(column) = gather.next() { Some(column) } else { None };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_healthy_read_asks_one_fragment_and_a_slow_one_asks_k_more() {
        let mut gather = Gather::new(LAYOUT, (0, 1), 1, |_| Source::Untried);
        assert_eq!(asked(&mut gather), [1]);
        assert_eq!(gather.give_up_waiting(), [1]);
        assert_eq!(asked(&mut gather), [0, 2, 3, 4]);
        assert!(gather.answer(1, Source::Got(Piece::zeroes(1))));
        assert!(!gather.answer(1, Source::Failed) && !gather.answer(9, Source::Failed));
        assert_eq!(gather.next(), Next::Found(Piece::zeroes(1)));
    }

    #[test]
    fn a_read_does_not_wait_for_a_suspect_fragment() {
        let initial = |column| if column < 2 { Source::Suspect } else { Source::Untried };
        assert_eq!(asked(&mut Gather::new(LAYOUT, (0, 1), 1, initial)), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn padding_is_never_requested() {
        let initial = |column| if column == 0 { Source::Failed } else { Source::Untried };
        assert_eq!(asked(&mut Gather::new(LAYOUT, (1, 0), 1, initial)), [4]);
    }

    proptest! {
        /// Each fragment is intact (0), silent (1), unavailable (2) or lost (3).
        #[test]
        fn a_read_succeeds_exactly_if_its_fragment_or_k_others_answer(
            states in prop::array::uniform6(0..4_u32), suspects: [bool; 6], target in 0..6_usize,
        ) {
            let initial = |c: usize| if suspects[c] { Source::Suspect } else { Source::Untried };
            let mut gather = Gather::new(LAYOUT, (0, target), 1, initial);
            let end = loop {
                match gather.next() {
                    Next::Ask(column) => {
                        let outcome = match states[column] {
                            0 => Source::Got(Piece::zeroes(1)),
                            1 => continue,
                            2 => Source::Unavailable,
                            _ => Source::Failed,
                        };
                        prop_assert!(gather.answer(column, outcome));
                    }
                    Next::Wait if !gather.give_up_waiting().is_empty() => {}
                    end => break end,
                }
            };
            let count = |state| states.iter().filter(|s| **s == state).count();
            let readable = states[target] == 0 || count(0) >= 4;
            prop_assert_eq!(matches!(end, Next::Found(_) | Next::Decode(_)), readable);
            prop_assert_eq!(end == Next::Lost, states[target] == 3 && count(3) > 2);
        }
    }
}
