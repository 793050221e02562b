//! Certificate tests: key rotation under load, and expiry over five simulated years.

mod clients;
mod expiry;
mod rotation;

use podium_qemu_tests::suite::ExtendedScenario;

pub(crate) const STORIES: &[ExtendedScenario] = &[
    ("keys_are_rotated_under_writers_and_readers", rotation::story),
    ("three_years_without_a_restart_and_two_years_off", expiry::story),
];
