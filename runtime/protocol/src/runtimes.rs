//! The file layout of additional container runtimes, such as gVisor, that extensions add to the OS image. The image builder writes these
//! files, and the node agent and the shim read them.

/// The RuntimeClass handlers that select the shim's own runtime.
pub const BUILT_IN: [&str; 4] = ["crun", "podium", "runc", "youki"];
/// This directory has a subdirectory for each other handler.
pub const DIRECTORY: &str = "/lib/podium/runtimes";
/// The executable in a handler's directory.
pub const BINARY: &str = "runtime";
/// The file in a handler's directory that has the runtime's global flags, one per line.
pub const ARGUMENTS: &str = "arguments";
