//! Output of measured times.

use std::time::{Duration, Instant};

use crate::scenario::Rig;

/// Prints the time elapsed since `since`, with the `timings.factor` that it was measured at.
pub fn print_time(rig: &Rig, what: &str, since: Instant) {
    print_span(rig, what, since.elapsed());
}

/// Prints a duration, as measured and divided by `timings.factor`.
pub fn print_span(rig: &Rig, what: &str, time: Duration) {
    let seconds = time.as_secs_f64();
    let config = std::fs::read_to_string(rig.cluster.layout().machine_config()).unwrap_or_default();
    let said = podium_init::config::decode(&config).map(|it| it.timings.factor);
    let factor = f64::from(said.unwrap_or(rig.cluster.accelerator().0.timings_factor()));
    println!("{what} after {seconds:.1}s (timing factor {factor})");
}
