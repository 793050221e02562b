//! OCI hooks (runtime-spec, "POSIX-platform Hooks"). libcontainer runs all stages except `poststop`.

use std::io::Write as _;

use libcontainer::container::{Container, ContainerStatus};
use podium_shim_protocol::Hook;
use serde_json::{Value, json};

pub(crate) const STAGES: [&str; 6] =
    ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"];

/// The default timeout of an OCI hook. It is short because the shim serves nothing else while a hook runs, and the
/// agent waits only a minute for a reply.
const DEFAULT_TIMEOUT_SECONDS: u32 = 30;

/// Returns the `hooks` field of an OCI spec.
pub(crate) fn spec(hooks: &[Hook]) -> Value {
    let to_json = |hook: &Hook| {
        let timeout =
            hook.timeout_seconds.filter(|seconds| *seconds > 0).unwrap_or(DEFAULT_TIMEOUT_SECONDS);
        json!({"path": hook.path, "args": hook.args, "env": hook.env, "timeout": timeout})
    };
    let list_stage = |stage: &str| {
        hooks.iter().filter(|hook| hook.stage == stage).map(to_json).collect::<Value>()
    };
    STAGES.into_iter().map(|stage| (stage, list_stage(stage))).collect()
}

/// Runs the `poststop` hooks of a container that has exited. Failures are only logged, as the specification requires.
pub(crate) fn run_poststop(container: &mut Container) {
    let Some(hooks) = container.spec().ok().and_then(|config| config.hooks) else { return };
    container.set_status(ContainerStatus::Stopped);
    for hook in hooks.poststop().iter().flatten() {
        let hook = vec![hook.clone()];
        if let Err(error) =
            libcontainer::hooks::run_hooks(Some(&hook), Some(&container.state), None, None, None)
        {
            let _ = writeln!(std::io::stderr(), "podium-shim: a poststop hook failed: {error}");
        }
    }
}
