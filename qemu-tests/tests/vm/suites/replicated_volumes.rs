//! Replicated volume suite, for tests that take too long for `vm::replicated_volumes`.
//!
//! The suite `volume-failover` tests repeated failures of a database's machine.

mod benchmarks;
mod drbd;
mod lifecycle;
mod resync;
mod stress;

use podium_qemu_tests::scenario::volumes::{claim, pod};
