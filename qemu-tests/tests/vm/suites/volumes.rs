//! Volume suite, for tests that need more machines or time than `vm::volumes`. `make suite ONLY=volumes` runs it.

mod csi;
mod local;
mod power_loss;
