//! Fits the rate at which a process's use of a resource grows under a repeating cycle of loads.

use std::time::Duration;

/// The use of a resource after one step of the cycle.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The time since the start of the run.
    pub time: Duration,
    pub value: f64,
}

/// Returns the least-squares slope per hour of samples that repeat `steps` loads in order.
///
/// Each sample is compared only with those of the same step, because the loads leave different amounts in use. Returns
/// `None` unless every step has two samples.
#[must_use]
pub fn fit_slope(samples: &[Sample], steps: usize) -> Option<f64> {
    if steps == 0 || samples.len() < 2 * steps {
        return None;
    }
    let hours = |sample: &Sample| sample.time.as_secs_f64() / 3600.0;
    let mut covariance = 0.0;
    let mut variance = 0.0;
    for step in 0..steps {
        let of_step: Vec<Sample> = samples.iter().copied().skip(step).step_by(steps).collect();
        let mean_hours = of_step.iter().map(hours).sum::<f64>() / of_step.len() as f64;
        for sample in &of_step {
            let offset = hours(sample) - mean_hours;
            covariance += offset * sample.value;
            variance += offset * offset;
        }
    }
    Some(covariance / variance)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An hour of three loads that leave 30, 34 and 45 MiB in use. It ends within a cycle.
    fn simulate(leak_per_hour: f64) -> Vec<Sample> {
        let sample = |minute: u32| Sample {
            time: Duration::from_mins(minute.into()),
            value: [30.0, 34.0, 45.0][minute as usize % 3]
                + leak_per_hour * f64::from(minute) / 60.0,
        };
        (0..=61).map(sample).collect()
    }

    #[test]
    fn slope_is_that_of_the_leak_whatever_the_loads_use() {
        for leak in [0.0, 5.0] {
            let slope = fit_slope(&simulate(leak), 3).unwrap();
            assert!((slope - leak).abs() < 1e-9, "{slope}");
        }
    }

    #[test]
    fn one_cycle_has_no_slope() {
        assert_eq!(fit_slope(&simulate(5.0)[..5], 3), None);
    }
}
