//! Applies [`ExecOverrides`] to a container's process spec. They allow nothing that the process could not do itself.

use oci_spec::runtime::{Capability, Process};
use podium_shim_protocol::RunAs;
use podium_shim_protocol::exec_overrides::ExecOverrides;
use thiserror::Error;

use crate::confined_root::ConfinedRoot;
use crate::identity::{self, IdentityError};

#[derive(Debug, Error)]
pub(super) enum OverrideError {
    #[error(
        "the container may not change its user, because it does not run as root with the capabilities SETUID and SETGID"
    )]
    UserChange,
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// `init_pid` is a process that has the container's root directory.
pub(super) fn apply(
    overrides: &ExecOverrides,
    init_pid: i32,
    process: &mut Process,
) -> Result<(), OverrideError> {
    if let Some(user) = &overrides.user {
        change_user(user, init_pid, process)?;
    }
    if let Some(path) = &overrides.working_directory {
        let directory = process.cwd().join(path);
        process.set_cwd(directory);
    }
    for variable in &overrides.variables {
        set_variable(process, variable);
    }
    Ok(())
}

fn change_user(name: &str, init_pid: i32, process: &mut Process) -> Result<(), OverrideError> {
    let root = ConfinedRoot::open(format!("/proc/{init_pid}/root").as_ref())
        .map_err(IdentityError::from)?;
    let run_as = RunAs {
        image_user: name.to_owned(),
        strict_groups: name.contains(':'),
        ..RunAs::default()
    };
    let identity = identity::decide(&root, &run_as)?;
    let mut user = process.user().clone();
    if identity.uid == user.uid() && (identity.gid == user.gid() || !name.contains(':')) {
        return Ok(());
    }
    let effective = process.capabilities().as_ref().and_then(|sets| sets.effective().as_ref());
    let may_change = effective
        .is_some_and(|set| set.contains(&Capability::Setuid) && set.contains(&Capability::Setgid));
    if user.uid() != 0 || !may_change {
        return Err(OverrideError::UserChange);
    }
    user.set_uid(identity.uid).set_gid(identity.gid).set_additional_gids(Some(identity.groups));
    process.set_user(user);
    // Another value comes from the image or the pod, and applies to all users.
    if process.env().iter().flatten().any(|variable| variable == "HOME=/root") {
        set_variable(process, &format!("HOME={}", identity.home));
    }
    Ok(())
}

fn set_variable(process: &mut Process, variable: &str) {
    let mut variables = process.env().clone().unwrap_or_default();
    variables.retain(|other| other.split('=').next() != variable.split('=').next());
    variables.push(variable.to_owned());
    process.set_env(Some(variables));
}
