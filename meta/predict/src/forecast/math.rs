//! Replacements for the `f32` methods that call `hypotf`, whose current version needs glibc 2.35. Red Hat 9 has 2.34.

/// The length of the vector `(x, y)`. Squares of `f32` values cannot overflow in `f64`.
pub(super) fn hypot(x: f32, y: f32) -> f32 {
    let [x, y] = [x, y].map(f64::from);
    (x * x + y * y).sqrt() as f32
}

/// The inverse hyperbolic sine, `ln(x + sqrt(x² + 1))`, rearranged to stay precise near zero.
pub(super) fn asinh(x: f32) -> f32 {
    let magnitude = x.abs();
    let inverse = magnitude.recip();
    let root_less_one = magnitude / (hypot(1.0, inverse) + inverse);
    (magnitude + root_less_one).ln_1p().copysign(x)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn asinh_is_precise_at_every_magnitude() {
        for x in (-30..30).map(|power| 1.7 * 10_f32.powi(power)).flat_map(|x| [x, -x, 0.0]) {
            let exact = f64::from(x).asinh();
            assert!((f64::from(asinh(x)) - exact).abs() <= 1e-6 * exact.abs(), "{x}");
        }
    }
}
