//! A service's process: command, user, privileges, namespaces and hooks.

use podium_types::k8s::api::core::v1::{
    Capabilities, ExecAction, LifecycleHandler, PodOS, SeccompProfile,
};
use podium_types::names::qualified_name;

use super::Context;
use super::object::non_empty;
use super::pod::PodBuilder;
use super::section::Section;

/// Docker's default for `stop_grace_period`.
const GRACE_SECONDS: i32 = 10;

pub(super) fn configure(context: &Context<'_>, service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    set_command(service, pod);
    set_labels(service, pod);
    set_user(service, pod);
    set_privileges(service, pod);
    set_namespaces(service, pod);
    set_lifecycle(service, pod);
    if context.settings.is_restricted {
        restrict(pod);
    }
}

/// Sets the container's command, arguments, working directory and terminal.
fn set_command(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    let words = |key| non_empty(service.texts(key).iter().map(|word| escape(word)).collect());
    pod.container.command = words("entrypoint");
    pod.container.args = words("command");
    // An empty `entrypoint` clears the image's. Kubernetes would keep it, so the arguments become the command.
    if service.take("entrypoint").is_some() && pod.container.command.is_none() {
        pod.container.command = pod.container.args.take();
        if pod.container.command.is_none() {
            service.refuse("entrypoint", "an empty entrypoint needs a `command`");
        }
    }
    pod.container.working_dir = service.text("working_dir");
    pod.container.tty = service.is_true("tty").then_some(true);
    pod.container.stdin = service.is_true("stdin_open").then_some(true);
}

/// Protects `$(` and `$$` from Kubernetes' expansion of variables.
#[must_use]
pub fn escape(text: &str) -> String {
    if text.contains("$(") || text.contains("$$") {
        text.replace('$', "$$")
    } else {
        text.to_owned()
    }
}

/// Turns `labels` and `annotations` into pod annotations, whose values are not restricted.
fn set_labels(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    for key in ["labels", "annotations"] {
        for (name, value) in service.pairs(key) {
            // `ingress` reports these.
            if name.starts_with("traefik.") {
                continue;
            }
            if qualified_name(name).is_empty() {
                // The validator has found no errors in the key.
                pod.annotate(name, value);
            } else {
                service.warn(
                    key,
                    format!("{name:?} is left out, because it is not a valid annotation key"),
                );
            }
        }
    }
}

/// Translates `user` (`USER[:GROUP]`) and `group_add`. Kubernetes takes only numeric IDs, so names are passed to the
/// node in an annotation.
fn set_user(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    if let Some(text) = service.text("user").filter(|text| text != ":") {
        let (user, group) = text.split_once(':').unwrap_or((&text, ""));
        match (user.parse::<i64>(), group.parse::<i64>()) {
            (Ok(uid), gid) if gid.is_ok() || group.is_empty() => {
                pod.security().run_as_user = Some(uid);
                pod.security().run_as_group = gid.ok();
            }
            _ => pod.annotate(super::names::USER, &text),
        }
        if !group.is_empty() {
            // With an explicit group, Docker ignores the user's memberships in the image's /etc/group.
            pod.pod_security().supplemental_groups_policy = Some("Strict".to_owned());
        }
    }
    for (group, location) in service.located_texts("group_add") {
        match group.parse() {
            Ok(gid) => pod.pod_security().supplemental_groups.get_or_insert_default().push(gid),
            Err(_) => service.report.refuse(location, "further groups must be given by number"),
        }
    }
}

/// Translates capabilities, `privileged`, `read_only`, `security_opt` and `sysctls` to the security context.
fn set_privileges(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    let read_capabilities = |key| {
        let names = service.texts(key).into_iter();
        non_empty(
            names
                .map(|name| name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned())
                .collect(),
        )
    };
    let capabilities =
        Capabilities { add: read_capabilities("cap_add"), drop: read_capabilities("cap_drop") };
    if capabilities != Capabilities::default() {
        pod.security().capabilities = Some(capabilities);
    }
    if service.is_true("privileged") {
        pod.security().privileged = Some(true);
    }
    if service.is_true("read_only") {
        pod.security().read_only_root_filesystem = Some(true);
    }
    for (option, location) in service.located_texts("security_opt") {
        match option.split_once([':', '=']).unwrap_or((&option, "true")) {
            ("no-new-privileges", "true") => pod.security().allow_privilege_escalation = Some(false),
            ("seccomp", "unconfined") => pod.security().seccomp_profile = Some(seccomp("Unconfined")),
            // The machines run neither AppArmor nor SELinux.
            ("no-new-privileges", "false") | ("apparmor", "unconfined") | ("label", "disable") => {}
            _ => service.report.refuse(location, "custom seccomp, AppArmor and SELinux profiles are not supported; remove the option"),
        }
    }
    for (name, value) in service.pairs("sysctls") {
        pod.add_sysctl(name, &value);
    }
}

fn seccomp(kind: &str) -> SeccompProfile {
    SeccompProfile { type_: kind.to_owned(), localhost_profile: None }
}

/// Translates the keys that select Linux namespaces, and reports the choices that a pod cannot have.
fn set_namespaces(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    const SHARING: &str =
        "services are separate pods, which can share only the machine's namespace (`host`)";
    match service.text("pid").as_deref() {
        Some("host") => pod.spec.host_pid = Some(true),
        Some(_) => service.refuse("pid", SHARING),
        None => {}
    }
    match service.text("ipc").as_deref() {
        Some("host") => pod.spec.host_ipc = Some(true),
        None | Some("private" | "shareable") => {}
        Some(_) => service.refuse("ipc", SHARING),
    }
    // The pod's first process then reaps orphans, and the service's own gets signals by default.
    if service.is_true("init") && pod.spec.host_pid.is_none() {
        pod.spec.share_process_namespace = Some(true);
    }
    // Only validated: `host` is what a pod has by default.
    service.choice("userns_mode", "`host`", &["host"]);
    if service.text("uts").is_some() && service.text("network_mode").as_deref() != Some("host") {
        service
            .refuse("uts", "only a service with `network_mode: host` has the machine's hostname");
    }
    if service
        .text("cgroup")
        .is_some_and(|cgroup| (cgroup == "host") != service.is_true("privileged"))
    {
        service.refuse("cgroup", "privileged containers use the machine's cgroup namespace, and all others their own; remove the key");
    }
}

fn set_lifecycle(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    pod.spec.termination_grace_period_seconds =
        Some(service.seconds("stop_grace_period").unwrap_or(GRACE_SECONDS).into());
    if let Some(signal) = service.text("stop_signal") {
        let signal = format!("SIG{}", signal.to_ascii_uppercase().trim_start_matches("SIG"));
        pod.container.lifecycle.get_or_insert_default().stop_signal = Some(signal);
        // The API accepts a signal only with the operating system that defines it.
        pod.spec.os = Some(PodOS { name: "linux".to_owned() });
    }
    if let Some(hook) = read_hook(service, "post_start") {
        pod.container.lifecycle.get_or_insert_default().post_start = Some(hook);
    }
    if let Some(hook) = read_hook(service, "pre_stop") {
        pod.container.lifecycle.get_or_insert_default().pre_stop = Some(hook);
    }
}

/// Reads the `post_start` or `pre_stop` hook, whose command is a line or a list of words.
fn read_hook(service: &Section<'_>, key: &'static str) -> Option<LifecycleHandler> {
    let hooks = service.sections(key, "hook");
    hooks.iter().for_each(|hook| hook.accept(&["command"]));
    if hooks.len() > 1 {
        service.refuse(key, "a container has one such hook; join the commands with `sh -c`");
    }
    let hook = hooks.first()?;
    let command = match hook.node.text_at("command") {
        Some(_) => {
            hook.parse("command", "a command without shell operators; use `sh -c`", |line| {
                crate::scalars::split_words(line)
                    .and_then(|(words, is_cut)| (!is_cut).then_some(words))
            })?
        }
        None => hook.texts("command"),
    };
    Some(LifecycleHandler {
        exec: Some(ExecAction { command: Some(command) }),
        ..LifecycleHandler::default()
    })
}

/// Adds what the Pod Security level `restricted` requires. What the file sets is left for the API server to reject.
fn restrict(pod: &mut PodBuilder<'_>) {
    let security = pod.security();
    security.run_as_non_root = Some(true);
    security.allow_privilege_escalation = Some(security.privileged == Some(true));
    security.capabilities.get_or_insert_default().drop = Some(vec!["ALL".to_owned()]);
    security.seccomp_profile.get_or_insert_with(|| seccomp("RuntimeDefault"));
}
