//! The layout of the container runtimes that image extensions add. The image builder writes it, and the agent and the shim read it.

/// The RuntimeClass handlers that select the shim's own runtime.
pub const BUILT_IN: [&str; 4] = ["crun", "podium", "runc", "youki"];
/// This directory has a subdirectory for each other handler.
pub const DIRECTORY: &str = "/lib/podium/runtimes";
/// The executable in a handler's directory.
pub const BINARY: &str = "runtime";
/// The file in a handler's directory that has the runtime's global flags, one per line.
pub const ARGUMENTS: &str = "arguments";
