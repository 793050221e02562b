//! Small additions to the standard library that every layer uses.

pub mod cidr;
mod errors;
mod locks;
mod unique;

pub use errors::format_chain;
pub use locks::{MutexExt, RwLockExt};
pub use unique::draw_unique;
