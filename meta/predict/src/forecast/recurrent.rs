//! The arithmetic of one LSTM layer with a linear head: the forward step, backpropagation through
//! time, and the `AdamW` optimiser. Matrices have one row per sequence of a batch.

use ndarray::{Array2, Axis, Zip, concatenate, s};

pub(super) const CELLS: usize = 16;

const MEAN_DECAY: f32 = 0.9;
const SQUARE_DECAY: f32 = 0.999;
const WEIGHT_DECAY: f32 = 0.01;
const EPSILON: f32 = 1e-8;

pub(super) type Matrix = Array2<f32>;

/// The weights of the network, or one value for each weight, such as its gradient.
#[derive(Clone)]
pub(super) struct Weights {
    /// From the inputs to the input, forget, candidate and output gates, `CELLS` rows each.
    pub(super) input: Matrix,
    /// From the previous hidden state to the same gates.
    pub(super) recurrent: Matrix,
    /// From the hidden state, followed by the inputs, to the outputs.
    pub(super) head: Matrix,
}

#[derive(Clone)]
pub(super) struct RecurrentState {
    pub(super) hidden: Matrix,
    pub(super) cell: Matrix,
}

impl RecurrentState {
    pub(super) fn zero(rows: usize) -> Self {
        Self { hidden: Matrix::zeros((rows, CELLS)), cell: Matrix::zeros((rows, CELLS)) }
    }
}

/// The result of one step, with the intermediate values that its gradient needs.
pub(super) struct Step {
    before: RecurrentState,
    /// The gates after their activation functions.
    gates: Matrix,
    /// The new hidden state, followed by the inputs.
    features: Matrix,
    pub(super) after: RecurrentState,
    pub(super) outputs: Matrix,
}

fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}

/// The positions of one cell's four gates in [`Step::gates`].
fn gates_of(row: usize, cell: usize) -> [(usize, usize); 4] {
    std::array::from_fn(|gate| (row, gate * CELLS + cell))
}

impl Weights {
    fn matrices(&mut self) -> [&mut Matrix; 3] {
        [&mut self.input, &mut self.recurrent, &mut self.head]
    }

    fn zeroed(&self) -> Self {
        let mut zeroed = self.clone();
        zeroed.matrices().into_iter().for_each(|matrix| matrix.fill(0.0));
        zeroed
    }

    pub(super) fn step(&self, inputs: &Matrix, before: RecurrentState) -> Step {
        let mut gates = inputs.dot(&self.input.t()) + before.hidden.dot(&self.recurrent.t());
        let mut after = RecurrentState::zero(inputs.nrows());
        for (at, &previous) in before.cell.indexed_iter() {
            let [input, forget, candidate, output] = gates_of(at.0, at.1);
            for gate in [input, forget, output] {
                gates[gate] = sigmoid(gates[gate]);
            }
            gates[candidate] = gates[candidate].tanh();
            after.cell[at] = gates[forget] * previous + gates[input] * gates[candidate];
            after.hidden[at] = gates[output] * after.cell[at].tanh();
        }
        let features = concatenate![Axis(1), after.hidden, *inputs];
        Step { outputs: features.dot(&self.head), before, gates, features, after }
    }

    /// Returns the gradient of a loss with respect to the weights, given consecutive steps, each with the gradient of the
    /// loss with respect to its outputs.
    pub(super) fn gradient(&self, steps: &[(Step, Matrix)]) -> Self {
        let mut gradient = self.zeroed();
        // The gradient with respect to the state that the current step passes to the next one.
        let mut carried =
            RecurrentState::zero(steps.first().map_or(0, |(step, _)| step.outputs.nrows()));
        for (step, by_outputs) in steps.iter().rev() {
            gradient.head += &step.features.t().dot(by_outputs);
            carried.hidden += &by_outputs.dot(&self.head.slice(s![..CELLS, ..]).t());
            let gates = &step.gates;
            let mut by_gates = Matrix::zeros(gates.dim());
            for (at, &by_hidden) in carried.hidden.indexed_iter() {
                let [input, forget, candidate, output] = gates_of(at.0, at.1);
                let slope = |gate: (usize, usize)| gates[gate] * (1.0 - gates[gate]);
                let squashed = step.after.cell[at].tanh();
                let by_cell =
                    carried.cell[at] + by_hidden * gates[output] * (1.0 - squashed.powi(2));
                by_gates[input] = by_cell * gates[candidate] * slope(input);
                by_gates[forget] = by_cell * step.before.cell[at] * slope(forget);
                by_gates[candidate] = by_cell * gates[input] * (1.0 - gates[candidate].powi(2));
                by_gates[output] = by_hidden * squashed * slope(output);
                carried.cell[at] = by_cell * gates[forget];
            }
            gradient.input += &by_gates.t().dot(&step.features.slice(s![.., CELLS..]));
            gradient.recurrent += &by_gates.t().dot(&step.before.hidden);
            carried.hidden = by_gates.dot(&self.recurrent);
        }
        gradient
    }
}

/// Adam with decoupled weight decay.
pub(super) struct Optimiser {
    /// Moving averages of the gradient and of its square.
    mean: Weights,
    square: Weights,
    pub(super) updates: i32,
}

impl Optimiser {
    pub(super) fn new(weights: &Weights) -> Self {
        Self { mean: weights.zeroed(), square: weights.zeroed(), updates: 0 }
    }

    pub(super) fn update(&mut self, weights: &mut Weights, mut gradient: Weights, rate: f32) {
        self.updates = self.updates.saturating_add(1);
        // The averages start at zero, and these divisors remove that bias.
        let [mean_share, square_share] =
            [MEAN_DECAY, SQUARE_DECAY].map(|decay| 1.0 - decay.powi(self.updates));
        for index in 0..3 {
            Zip::from(&mut *weights.matrices()[index])
                .and(&mut *self.mean.matrices()[index])
                .and(&mut *self.square.matrices()[index])
                .and(&*gradient.matrices()[index])
                .for_each(|weight, mean, square, &slope| {
                    *mean += (slope - *mean) * (1.0 - MEAN_DECAY);
                    *square += (slope * slope - *square) * (1.0 - SQUARE_DECAY);
                    let step = *mean / mean_share / ((*square / square_share).sqrt() + EPSILON);
                    *weight -= rate * (step + WEIGHT_DECAY * *weight);
                });
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn gradient_matches_finite_differences() {
        const DELTA: f32 = 0.01;
        let rows = 2;
        let width = 3;
        let outputs = 2;
        let mut random = StdRng::seed_from_u64(1);
        let mut matrix = |rows, columns| {
            Matrix::from_shape_simple_fn((rows, columns), || random.random_range(-0.7..0.7))
        };
        let mut weights = Weights {
            input: matrix(4 * CELLS, width),
            recurrent: matrix(4 * CELLS, CELLS),
            head: matrix(CELLS + width, outputs),
        };
        // The loss is a weighted sum of the outputs, so its gradient with respect to the outputs equals the factors of that sum.
        let sequence: Vec<_> =
            (0..5).map(|_| (matrix(rows, width), matrix(rows, outputs))).collect();
        let run = |weights: &Weights| {
            let mut state = RecurrentState::zero(rows);
            let steps = sequence.iter().map(|(inputs, factors)| {
                let step = weights.step(inputs, state.clone());
                state = step.after.clone();
                (step, factors.clone())
            });
            steps.collect::<Vec<_>>()
        };
        let mut gradient = weights.gradient(&run(&weights));
        for (index, slopes) in gradient.matrices().into_iter().enumerate() {
            for (at, &slope) in slopes.indexed_iter() {
                let original = weights.matrices()[index][at];
                let [above, below] = [DELTA, -DELTA].map(|delta| {
                    weights.matrices()[index][at] = original + delta;
                    let steps = run(&weights);
                    steps.iter().map(|(step, factors)| (&step.outputs * factors).sum()).sum::<f32>()
                });
                weights.matrices()[index][at] = original;
                let measured = (above - below) / (2.0 * DELTA);
                assert!((measured - slope).abs() < 2e-4, "{index} {at:?}: {measured} != {slope}");
            }
        }
    }
}
