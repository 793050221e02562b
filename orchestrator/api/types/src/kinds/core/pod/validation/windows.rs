//! Validation of `spec.os` and `windowsOptions`. Nodes run only Linux pods, but charts also ship workloads for Windows
//! nodes.

use serde_json::Value;

use super::check_each_container;
use crate::names;
use crate::validation::{Path, Report, entries, text};

/// Validates `spec.os` and the Windows options. Either all containers are host processes or none is.
pub(super) fn validate(report: &mut Report, path: &Path<'_>, spec: &Value) {
    match text(&spec["os"], "name") {
        "" if spec["os"].is_null() => {}
        "" => report.required(&path.child("os.name"), ""),
        "windows" => forbid_linux_fields(report, path, spec),
        name => report.one_of(&path.child("os"), &name.into(), &["linux", "windows"]),
    }
    let pod_setting = validate_options(report, path, spec, spec);
    let mut has_host_process = false;
    let mut has_only_host_processes = true;
    check_each_container(report, path, spec, |report, path, container| {
        let container_setting = validate_options(report, path, container, spec);
        if container_setting
            .zip(pod_setting)
            .is_some_and(|(container_setting, pod_setting)| container_setting != pod_setting)
        {
            report.invalid(
                &path.child("securityContext.windowsOptions.hostProcess"),
                container_setting,
                "must equal the pod's hostProcess",
            );
        }
        let is_host_process = container_setting.or(pod_setting) == Some(true);
        has_host_process |= is_host_process;
        has_only_host_processes &= is_host_process;
    });
    if has_host_process && !has_only_host_processes {
        report.invalid(path, "", "hostProcess must be true for all containers or for none");
    }
    if has_host_process && spec["hostNetwork"] != true {
        report.invalid(
            &path.child("hostNetwork"),
            false,
            "must be true for hostProcess containers",
        );
    }
}

/// Rejects the fields of a Windows pod that only Linux implements.
fn forbid_linux_fields(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let detail = "cannot be set for a windows pod";
    let check_context = |report: &mut Report, path: &Path<'_>, owner: &Value| {
        for (field, _) in entries(owner, "securityContext") {
            if field != "windowsOptions" && field != "runAsNonRoot" {
                report.forbidden(&path.child("securityContext").child(field), detail);
            }
        }
    };
    check_context(report, path, spec);
    check_each_container(report, path, spec, check_context);
    for field in ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace", "resources"] {
        if !spec[field].is_null() {
            report.forbidden(&path.child(field), detail);
        }
    }
}

/// Validates the `windowsOptions` of a container or a pod spec, and returns their `hostProcess`.
fn validate_options(
    report: &mut Report,
    path: &Path<'_>,
    owner: &Value,
    spec: &Value,
) -> Option<bool> {
    let options = owner["securityContext"].get("windowsOptions")?;
    let path = path.child("securityContext.windowsOptions");
    if spec["os"]["name"] == "linux" {
        report.forbidden(&path, "windows options cannot be set for a linux pod");
    }
    report.syntax_if_set(
        &path.child("gmsaCredentialSpecName"),
        &options["gmsaCredentialSpecName"],
        names::dns_subdomain,
    );
    if options["gmsaCredentialSpec"]
        .as_str()
        .is_some_and(|credential| !(1..=65_536).contains(&credential.len()))
    {
        report.invalid(
            &path.child("gmsaCredentialSpec"),
            "",
            "must have between 1 and 65536 bytes",
        );
    }
    if let Some(name) = options["runAsUserName"].as_str().filter(|name| !is_account(name)) {
        report.invalid(
            &path.child("runAsUserName"),
            name,
            r"must be a Windows account: USER or DOMAIN\USER",
        );
    }
    options["hostProcess"].as_bool()
}

fn is_account(name: &str) -> bool {
    let (domain, user) = name.split_once('\\').unwrap_or(("local", name));
    let lacks = |text: &str, banned: &str| {
        !text.contains(|character: char| character.is_control() || banned.contains(character))
    };
    let is_netbios = (1..=15).contains(&domain.len())
        && !domain.starts_with('.')
        && lacks(domain, r#"/:*?"<>|"#);
    (is_netbios || names::dns_subdomain(&domain.to_lowercase()).is_empty())
        && user.len() <= 104
        && !user.trim_matches(['.', ' ']).is_empty()
        && lacks(user, r#""/\:;|=,+*?<>@[]"#)
}
