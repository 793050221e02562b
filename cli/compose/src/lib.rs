//! Compose files for `podium stack`: [`load`] implements the file handling of the Compose Specification, and
//! [`translate`] turns the result into Kubernetes objects.
//!
//! Both are pure: files come through [`Files`], and the environment and the cluster's state are arguments. Every value
//! keeps its file and line. A key that the translation does not read is an error, so none is ignored by omission.

mod document;
mod error;
mod files;
mod load;
mod scalars;
#[cfg(test)]
mod tests;
mod translate;

pub use error::{Error, ErrorKind, Location, Warning};
pub use files::{FileInfo, FileKind, Files};
pub use load::{LoadOptions, Project, load};
pub use scalars::parse_bytes;
pub use translate::{
    BindMount, Build, Condition, Existing, ExternalNetwork, Object, PublishedPort, RequestedImage,
    ResolvedImage, Settings, Stack, UsedSource, Workload, escape, names, translate,
};
