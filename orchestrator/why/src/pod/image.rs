//! Images that cannot be had. The words are those of `podium_images`: what each mirror and then the registry has answered.

use podium_types::kind::resources;
use podium_types::object::{creation_timestamp, list_at};

use super::Pod;
use crate::Reason;
use crate::glance::{holds, text};
use crate::trouble::{Finding, quote, word};

/// More Secrets than this are not looked into.
const SECRETS_MAX: usize = 16;

/// `reason` and `message` are those of the container that waits.
pub(super) fn examine(pod: Pod<'_, '_>, image: &str, reason: &str, message: &str) -> Finding {
    let last =
        message.rsplit_once("failed to pull image \"").and_then(|it| it.1.split_once("\": "));
    let answers = last.map_or(message, |it| it.1);
    let (image, said) = (quote(image), quote(answers));
    let has = |words: &[&str]| words.iter().any(|it| answers.contains(it));
    let correct = "Correct the name or the tag of the image (`kubectl set image`), or push it";
    if reason == "InvalidImageName" {
        return Finding::new(
            Reason::ImageNotFound,
            format!("{image:?} is no name of an image ({said})"),
            correct,
        );
    }
    if reason == "ErrImageNeverPull" {
        let because = format!(
            "node {} does not have the image {image}, and imagePullPolicy is Never",
            pod.node_name()
        );
        return Finding::new(
            Reason::ImageNotFound,
            because,
            "Put the image on the node, or let it be pulled",
        );
    }
    if has(&[": 401: ", ": 403: "]) {
        return locked(pod, &image);
    }
    if has(&[" not found: "]) {
        return Finding::new(
            Reason::ImageNotFound,
            format!("the registry has no image {image} ({said})"),
            correct,
        );
    }
    if let Some(full) = pod.lacking(answers) {
        return full;
    }
    if has(&["failed to verify certificate"]) {
        let next = "Have the machines trust its authority (machine.certificates in their config), or renew its certificate";
        return Finding::new(
            Reason::RegistryUnreachable,
            format!("the registry of {image} is not believed ({said})"),
            next,
        );
    }
    if has(&[": manifest ", ": blob "]) && !has(&["unexpected answer", "digest mismatch"]) {
        return unreachable(pod, &image, &said);
    }
    let next = if has(&[" is not signed by "]) {
        "Sign it (`cosign sign --key`) with a key that imageSignatures has for it in the machines' config"
    } else {
        "Use an image that is whole and for this node's processor; if the registry is busy, wait: the node tries again"
    };
    Finding::new(Reason::PullFailed, format!("the image {image} cannot be pulled ({said})"), next)
}

fn unreachable(pod: Pod<'_, '_>, image: &str, said: &str) -> Finding {
    let node = pod.node().unwrap_or_default();
    if holds(&node, "NameserversSilent").is_some_and(|it| it["reason"] == "AllSilent") {
        let because = format!(
            "the nameservers of node {} do not answer, so it does not find the registry of {image}",
            pod.node_name()
        );
        return Finding::new(Reason::NameserversSilent, because, pod.see_node());
    }
    Finding::new(
        Reason::RegistryUnreachable,
        format!("the registry of {image} is not reached ({said})"),
        "Check the host in the image's name, and that machines have a way to it (machine.proxy and registries in their config)",
    )
}

/// The registry wants to know who asks.
fn locked(pod: Pod<'_, '_>, image: &str) -> Finding {
    let named = list_at(pod.object, &["spec", "imagePullSecrets"]).iter().take(SECRETS_MAX);
    let named: Vec<String> = named.map(|it| word(text(it, &["name"]))).collect();
    let is_usable = |name: &&String| {
        let secret = pod.place.get(resources::SECRETS, name);
        secret.is_some_and(|it| it["data"].get(".dockerconfigjson").is_some())
    };
    let make = |name: &str| {
        format!("`kubectl create secret docker-registry {name} -n {} …`", pod.place.name)
    };
    let wants = format!("the registry wants a password for {image}");
    let tried = pod
        .place
        .said(pod.object, "Failed", |it| text(it, &["message"]).starts_with("Failed to pull"));
    let is_new = |name: &String| {
        let made = pod.place.get(resources::SECRETS, name).and_then(|it| creation_timestamp(&it));
        tried.as_ref().is_some_and(|tried| made > tried.last)
    };
    match named.iter().find(|it| !is_usable(it)) {
        Some(name) => Finding::new(
            Reason::PullSecretMissing,
            format!("{wants}, and there is no Secret {name} with one"),
            format!("Make it with {}, or correct imagePullSecrets", make(name)),
        ),
        // Some registries say the same of what is not there.
        None if named.is_empty() => Finding::new(
            Reason::PullSecretMissing,
            format!("{wants}, and no imagePullSecrets are named"),
            format!(
                "If the image's name is right, make a Secret with {} and name it in imagePullSecrets",
                make("NAME")
            ),
        ),
        None if named.iter().any(is_new) => Finding::waiting(
            Reason::Starting,
            format!("{image} is yet to be pulled with the new Secret"),
        ),
        None => Finding::new(
            Reason::PullSecretRefused,
            format!("{wants}, and takes none of Secret {}", named.join(" or ")),
            "Check the server, the user and the password in the Secret, and the image's name",
        ),
    }
}
