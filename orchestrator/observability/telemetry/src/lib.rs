//! What is measured, as data: metrics in the text of Prometheus, and spans.
//!
//! There is no registry and no thread. What the kernel or the store knows anyway is read when somebody asks, and written into a [`Exposition`];
//! what is gone by then is noted in a [`Histogram`] or in [`Series`], by whoever sees it happen. Time is handed in.
//!
//! Invariant: nothing here grows without end, whatever the labels are.
//!
//! Deliberately elsewhere: who may ask (`podium_api`), and sending anything (`podium_exporter`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod containers;
mod exposition;
mod histogram;
pub mod machine;
pub mod process;
mod series;
pub mod spans;

pub use exposition::{CONTENT_TYPE, Exposition, Labels};
pub use histogram::Histogram;
pub use series::{OTHER, Series};
