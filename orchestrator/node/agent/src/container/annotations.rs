//! Pod annotations that request Docker's behaviour where the pod spec has no field for it. `podium stack` sets them.
//!
//! They apply to `spec.containers` only, and allow nothing that the pod's fields forbid.

use std::collections::{BTreeMap, BTreeSet};

use podium_shim_protocol::{InitialContent, Population};
use podium_types::image_volumes::{self, IMAGE_VOLUMES, Mismatch};
use podium_types::k8s::api::core::v1::{Container, Pod, Volume};
use podium_types::stack_annotations::is_host_name;

use crate::volumes::PublishedVolumes;

/// `user` or `user:group`, in place of the image's `USER`. `runAsUser`, `runAsGroup` and `runAsNonRoot` apply as to
/// that.
const USER: &str = "podium.dev/user";
/// A hostname that `hostnameOverride` rejects, because it has capitals or underscores.
const HOSTNAME: &str = "podium.dev/hostname";
/// A JSON object from a volume's name to its initial content: an absolute path in the image, or a projected volume with
/// a tar archive.
const POPULATE: &str = "podium.dev/populate";

#[derive(Debug, thiserror::Error)]
pub(crate) enum PopulateError {
    #[error("annotation {POPULATE} must be a JSON object of strings: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error(
        "annotation {POPULATE}: volume {0} must be an emptyDir or a writable file system claim"
    )]
    Target(String),
    #[error("annotation {POPULATE}: {0} is neither an absolute path nor a projected volume")]
    Source(String),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageVolumesError {
    #[error("annotation {IMAGE_VOLUMES} must be a JSON list of strings: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error(transparent)]
    Mismatch(Mismatch),
}

pub(crate) fn find<'a>(pod: &'a Pod, annotation: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(annotation).map(String::as_str)
}

pub(crate) fn user<'a>(pod: &'a Pod, container: &Container) -> Option<&'a str> {
    if is_regular(pod, container) { find(pod, USER) } else { None }
}

pub(crate) fn hostname(pod: &Pod) -> Option<&str> {
    let name = find(pod, HOSTNAME)?;
    let is_on_host = pod.spec.as_ref()?.host_network == Some(true);
    (is_host_name(name) && !is_on_host).then_some(name)
}

/// Lists the initial content for the volumes that `container` mounts. The [`POPULATE`] annotation maps a volume's name
/// to its source: an absolute path in the image, or a projected volume that holds an archive.
pub(crate) fn populations(
    pod: &Pod,
    container: &Container,
    volumes: &PublishedVolumes,
) -> Result<Vec<Population>, PopulateError> {
    let Some(text) = find(pod, POPULATE) else { return Ok(Vec::new()) };
    if !is_regular(pod, container) {
        return Ok(Vec::new());
    }
    let requested: BTreeMap<String, String> = serde_json::from_str(text)?;
    let mut populations = Vec::new();
    for (name, source) in requested {
        if !container.volume_mounts.iter().flatten().any(|mount| mount.name == name) {
            continue;
        }
        let is_writable_kind = has_volume(pod, &name, |volume| {
            let claim = volume.persistent_volume_claim.as_ref();
            volume.empty_dir.is_some() || claim.is_some_and(|claim| claim.read_only != Some(true))
        });
        let target = volumes
            .get(&name)
            .filter(|volume| is_writable_kind && !volume.read_only && !volume.block);
        let Some(target) = target else { return Err(PopulateError::Target(name)) };
        let content = match volumes.get(&source) {
            None if source.starts_with('/') => InitialContent::Image(source),
            Some(archive) if has_volume(pod, &source, |volume| volume.projected.is_some()) => {
                InitialContent::Archive(archive.path.to_string_lossy().into_owned())
            }
            Some(_) | None => return Err(PopulateError::Source(source)),
        };
        let path = target.path.to_string_lossy().into_owned();
        populations.push(Population { volume: name, path, content });
    }
    Ok(populations)
}

/// Checks [`IMAGE_VOLUMES`], if the pod has it, against the directories that the image has `declared` with `VOLUME`.
/// The mounts that the annotation lists must be exactly the declared directories that no other mount provides.
pub(crate) fn check_image_volumes(
    pod: &Pod,
    container: &Container,
    declared: &[String],
) -> Result<(), ImageVolumesError> {
    let Some(text) = find(pod, IMAGE_VOLUMES) else { return Ok(()) };
    if !is_regular(pod, container) {
        return Ok(());
    }
    let listed: BTreeSet<String> = serde_json::from_str(text)?;
    let mount_paths = container.volume_mounts.iter().flatten().map(|mount| &*mount.mount_path);
    let (listed_paths, other_paths): (BTreeSet<&str>, BTreeSet<&str>) =
        mount_paths.partition(|path| listed.contains(*path));
    let needed = image_volumes::select_unmounted(declared, other_paths);
    if needed.iter().eq(listed_paths) {
        return Ok(());
    }
    Err(ImageVolumesError::Mismatch(Mismatch { needed }))
}

fn is_regular(pod: &Pod, container: &Container) -> bool {
    pod.spec.iter().flat_map(|spec| &spec.containers).any(|other| other.name == container.name)
}

fn has_volume(pod: &Pod, name: &str, is_suitable: impl Fn(&Volume) -> bool) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| volume.name == name && is_suitable(volume))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::volumes::PublishedVolume;

    const VOLUMES: [&str; 4] = ["claim", "locked", "host", "archive"];

    fn pod(annotation: &str, value: &str) -> Pod {
        let mounts = VOLUMES.map(|name| json!({"name": name, "mountPath": name}));
        let pod = json!({"metadata": {"annotations": {annotation: value}}, "spec": {
            "containers": [{"name": "main", "volumeMounts": mounts}],
            "volumes": [
                {"name": "claim", "persistentVolumeClaim": {"claimName": "a"}},
                {"name": "locked", "persistentVolumeClaim": {"claimName": "b", "readOnly": true}},
                {"name": "host", "hostPath": {"path": "/var"}},
                {"name": "archive", "projected": {}},
            ],
        }});
        serde_json::from_value(pod).unwrap()
    }

    fn populate(request: &Value) -> Result<Vec<InitialContent>, PopulateError> {
        let pod = pod(POPULATE, &request.to_string());
        let publish = |name: &str| {
            (name.to_owned(), PublishedVolume { path: name.into(), ..Default::default() })
        };
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let found = populations(&pod, container, &VOLUMES.map(publish).into())?;
        Ok(found.into_iter().map(|population| population.content).collect())
    }

    #[test]
    fn claim_is_populated_from_the_image_or_an_archive() {
        assert_eq!(
            populate(&json!({"claim": "/srv"})).unwrap(),
            [InitialContent::Image("/srv".into())]
        );
        assert_eq!(
            populate(&json!({"claim": "archive"})).unwrap(),
            [InitialContent::Archive("archive".into())]
        );
    }

    #[test]
    fn population_neither_writes_nor_reads_other_volumes() {
        for name in ["locked", "host", "archive"] {
            assert!(
                matches!(populate(&json!({name: "/srv"})), Err(PopulateError::Target(_))),
                "{name}"
            );
        }
        for name in ["host", "claim", "missing"] {
            assert!(
                matches!(populate(&json!({"claim": name})), Err(PopulateError::Source(_))),
                "{name}"
            );
        }
    }

    #[test]
    fn container_waits_until_exactly_the_images_volumes_are_mounted() {
        let find_needed = |annotation: &str, listed: &str, declared: &[&str]| {
            let mut pod = pod(annotation, listed);
            let mounts =
                json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/b"}]);
            let container = &mut pod.spec.as_mut().unwrap().containers[0];
            container.volume_mounts = serde_json::from_value(mounts).unwrap();
            let container = container.clone();
            let declared: Vec<String> = declared.iter().map(ToString::to_string).collect();
            let error = check_image_volumes(&pod, &container, &declared).err()?;
            Some(json!(Mismatch::parse(&error.to_string()).unwrap().needed))
        };
        assert_eq!(find_needed("other", "", &["/c"]), None);
        assert_eq!(find_needed(IMAGE_VOLUMES, "[]", &["/a/db"]), None);
        assert_eq!(find_needed(IMAGE_VOLUMES, r#"["/a"]"#, &["/a", "/b"]), None);
        assert_eq!(find_needed(IMAGE_VOLUMES, "[]", &["/a", "/c"]), Some(json!(["/c"])));
        assert_eq!(find_needed(IMAGE_VOLUMES, r#"["/c"]"#, &["/c"]), Some(json!(["/c"])));
        assert_eq!(find_needed(IMAGE_VOLUMES, r#"["/a"]"#, &[]), Some(json!([])));
    }

    #[test]
    fn user_does_not_apply_to_a_debug_container() {
        let pod = pod(USER, "www-data");
        let named = |name: &str| Container { name: name.to_owned(), ..Container::default() };
        assert_eq!(user(&pod, &named("main")), Some("www-data"));
        assert_eq!(user(&pod, &named("debugger")), None);
    }

    #[test]
    fn hostname_cannot_add_lines_to_the_hosts_file() {
        assert_eq!(hostname(&pod(HOSTNAME, "My_Host")), Some("My_Host"));
        assert_eq!(hostname(&pod(HOSTNAME, "a\nb")), None);
    }
}
