//! The file layout of additional container runtimes, such as gVisor, that extensions add to the OS image. The image
//! builder writes these files, and the node agent and the shim read them.

/// The RuntimeClass handlers that select the shim's own runtime.
pub const BUILT_IN: [&str; 4] = ["crun", "podium", "runc", "youki"];
/// The directory that has one subdirectory for each RuntimeClass handler that is not built in.
pub const DIRECTORY: &str = "/lib/podium/runtimes";
/// The file name of the runtime's executable in a handler's directory.
pub const BINARY: &str = "runtime";
/// The file in a handler's directory that has the runtime's global flags, one per line.
pub const ARGUMENTS: &str = "arguments";
