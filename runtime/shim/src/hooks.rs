//! OCI hooks (runtime-spec, "POSIX-platform Hooks"). libcontainer runs all stages except `poststop`.

use std::io::Write as _;

use libcontainer::container::{Container, ContainerStatus};
use podium_shim_protocol::Hook;
use serde_json::{Value, json};

pub(crate) const STAGES: [&str; 6] =
    ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"];

/// The default timeout of an OCI hook. It is short because the shim serves nothing else while a hook runs, and the agent waits only a
/// minute for a reply.
const DEFAULT_TIMEOUT_SECONDS: u32 = 30;

/// Returns the `hooks` field of an OCI spec.
pub(crate) fn spec(hooks: &[Hook]) -> Value {
    let one = |hook: &Hook| {
        let timeout = hook.timeout_seconds.filter(|it| *it > 0).unwrap_or(DEFAULT_TIMEOUT_SECONDS);
        json!({"path": hook.path, "args": hook.args, "env": hook.env, "timeout": timeout})
    };
    let of = |stage: &str| hooks.iter().filter(|it| it.stage == stage).map(one).collect::<Value>();
    STAGES.into_iter().map(|stage| (stage, of(stage))).collect()
}

/// Runs the `poststop` hooks of a container that has exited. Failures are only logged, as the specification requires.
pub(crate) fn run_poststop(container: &mut Container) {
    let Some(hooks) = container.spec().ok().and_then(|config| config.hooks) else { return };
    container.set_status(ContainerStatus::Stopped);
    for hook in hooks.poststop().iter().flatten() {
        let (hook, state) = (vec![hook.clone()], Some(&container.state));
        if let Err(error) = libcontainer::hooks::run_hooks(Some(&hook), state, None, None, None) {
            let _ = writeln!(std::io::stderr(), "podium-shim: a poststop hook failed: {error}");
        }
    }
}
