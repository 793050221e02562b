//! Small additions to the standard library that every layer uses.

mod locks;

pub use locks::{MutexExt, RwLockExt};
