//! Fits the rate at which a process's use of a resource grows under changing loads.

use std::collections::BTreeMap;
use std::time::Duration;

/// The use of a resource under one load.
#[derive(Clone, Copy, Debug)]
pub struct Sample<Load> {
    /// The time since the start of the run.
    pub time: Duration,
    pub load: Load,
    pub value: f64,
}

/// A fitted rate of growth.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Slope {
    pub per_hour: f64,
    pub standard_error: f64,
}

impl Slope {
    /// Whether the slope exceeds the limit by so little that noise can explain it, so that more samples are needed.
    #[must_use]
    pub fn may_exceed_by_chance(&self, limit: f64) -> bool {
        (limit..limit + 3.0 * self.standard_error).contains(&self.per_hour)
    }
}

/// Returns the least-squares slope.
///
/// Each sample is compared only with those of the same load, because the loads leave different amounts in use. Returns
/// `None` if fewer than half of the samples have another to compare with.
#[must_use]
pub fn fit_slope<Load: Ord>(samples: &[Sample<Load>]) -> Option<Slope> {
    let mut by_load: BTreeMap<&Load, Vec<&Sample<Load>>> = BTreeMap::new();
    for sample in samples {
        by_load.entry(&sample.load).or_default().push(sample);
    }
    by_load.retain(|_, of_load| of_load.len() > 1);
    let compared: usize = by_load.values().map(Vec::len).sum();
    if 2 * compared <= samples.len() {
        return None;
    }
    let hours = |sample: &&Sample<Load>| sample.time.as_secs_f64() / 3600.0;
    // The hours and the value of each sample, less the means of its load.
    let mut offsets = Vec::new();
    for of_load in by_load.values() {
        let count = of_load.len() as f64;
        let mean_hours = of_load.iter().map(hours).sum::<f64>() / count;
        let mean_value = of_load.iter().map(|sample| sample.value).sum::<f64>() / count;
        offsets.extend(
            of_load.iter().map(|sample| (hours(sample) - mean_hours, sample.value - mean_value)),
        );
    }
    let covariance: f64 = offsets.iter().map(|(hours, value)| hours * value).sum();
    let variance: f64 = offsets.iter().map(|(hours, _)| hours * hours).sum();
    let per_hour = covariance / variance;
    let residuals: f64 =
        offsets.iter().map(|(hours, value)| (value - per_hour * hours).powi(2)).sum();
    let degrees_of_freedom = (compared - by_load.len() - 1).max(1) as f64;
    Some(Slope { per_hour, standard_error: (residuals / degrees_of_freedom / variance).sqrt() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An hour of three loads that leave 30, 34 and 45 MiB in use. The largest occurs only in the second half.
    fn simulate(leak_per_hour: f64) -> Vec<Sample<u32>> {
        let sample = |minute: u32| {
            let load = minute % 2 + minute / 30 % 2;
            let leaked = leak_per_hour * f64::from(minute) / 60.0;
            let value = [30.0, 34.0, 45.0][load as usize] + leaked;
            Sample { time: Duration::from_mins(minute.into()), load, value }
        };
        (0..60).map(sample).collect()
    }

    #[test]
    fn slope_is_that_of_the_leak_whatever_the_loads_use() {
        for leak in [0.0, 5.0] {
            let slope = fit_slope(&simulate(leak)).unwrap().per_hour;
            assert!((slope - leak).abs() < 1e-9, "{slope}");
        }
    }

    /// The file has the last hour of a stack test: seconds, fault and role, and MiB.
    #[test]
    fn leak_stands_out_from_the_noise_of_recorded_samples() {
        let fit = |leak_per_hour: f64| {
            let parse = |line: &'static str| {
                let fields: Vec<&str> = line.split(' ').collect();
                let time = Duration::from_secs(fields[0].parse().unwrap());
                let leaked = leak_per_hour * time.as_secs_f64() / 3600.0;
                Sample { time, load: fields[1], value: fields[2].parse::<f64>().unwrap() + leaked }
            };
            let samples: Vec<_> =
                include_str!("../fixtures/stack-memory.txt").lines().map(parse).collect();
            fit_slope(&samples).unwrap()
        };
        assert!((0.5..0.6).contains(&fit(0.0).per_hour), "{:?}", fit(0.0));
        assert!((5.5..5.6).contains(&fit(5.0).per_hour), "{:?}", fit(5.0));
        let needs_samples = [0.0, 0.6, 5.0].map(|leak| fit(leak).may_exceed_by_chance(1.0));
        assert_eq!(needs_samples, [false, true, false], "{:?}", fit(0.0));
    }

    #[test]
    fn samples_of_different_loads_have_no_slope() {
        assert_eq!(fit_slope(&simulate(5.0)[..2]), None);
        assert_eq!(fit_slope::<u32>(&[]), None);
    }
}
