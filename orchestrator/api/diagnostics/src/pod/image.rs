//! Diagnosis of failed image pulls.

use podium_remedy::{Insert, Placeholder, Remedy, remedy};
use podium_types::kind::resources;
use podium_types::kinds::core::node::has_image;
use podium_types::object::creation_timestamp;
use podium_types::problem::ContainerEvent;
use podium_types::problem::pull::{Cause, Unusable};
use podium_views::Secret;

use super::PodView;
use crate::messages::PullFailure;
use crate::namespace::{EventSummary, NamespaceView};
use crate::objects::{Node, into_view};
use crate::trouble::{Finding, quote, shell_safe};
use crate::{Reason, messages};

/// Maximum number of imagePullSecrets that are inspected.
const SECRETS_MAX: usize = 16;

const CORRECT_NAME: &str = "Correct the name or the tag of the image, or push it";
const OFFLINE: &str = "A local cluster that was started with --offline has no internet access: add the image with \
    `podium image load IMAGE`, or start it without that flag";

/// Diagnoses a failed pull. `reason` and `message` come from the container's waiting state.
pub(super) fn examine(pod: PodView<'_, '_>, image: &str, reason: &str, message: &str) -> Finding {
    let errors = messages::extract_pull_errors(message);
    let node = pod.node().unwrap_or_default();
    if reason == "InvalidImageName" {
        let because = format!("{:?} is not a valid image name ({})", quote(image), quote(errors));
        return Finding::new(Reason::ImageNotFound, because, CORRECT_NAME);
    }
    if reason == "ErrImageNeverPull" {
        let because = format!(
            "node {} does not have the image {}, and imagePullPolicy is Never",
            pod.node_name(),
            quote(image)
        );
        let next = "Add the image with `podium image load IMAGE`, or change imagePullPolicy so that it is pulled";
        return Finding::new(Reason::ImageNotFound, because, next);
    }
    pod.explain_missing_dependency(errors)
        .unwrap_or_else(|| explain_pull_errors(pod, &node, image, errors))
}

/// Finds the cause among the errors of a pull from the mirrors and the registry.
fn explain_pull_errors(pod: PodView<'_, '_>, node: &Node, image: &str, errors: &str) -> Finding {
    let (host, repository) = split_image(image);
    let failures = PullFailure::parse_all(errors, host);
    let Some(mut failure) = pick_decisive(&failures) else {
        return explain_unusable_image(image, errors);
    };
    // Docker Hub returns 401 for a repository that does not exist, but its official images are never private.
    let is_official =
        host == "docker.io" && !repository.trim_start_matches("library/").contains('/');
    let has_secrets = !pod.object.spec.image_pull_secrets.is_empty();
    if is_official && !has_secrets && failure.is_docker_hub_401 {
        failure.cause = Cause::NotFound;
    }
    let is_always_pulled = pod.containers().any(|container| {
        container.image == image && container.image_pull_policy.as_deref() == Some("Always")
    });
    let is_pull_needless = is_always_pulled && has_image(&node.json, image);
    let are_secrets_refused = failure.cause == Cause::Unauthorized && has_secrets;
    let has_no_dns = node
        .status
        .conditions
        .find_true("NameserversSilent")
        .is_some_and(|condition| condition.reason == "AllSilent");
    let image = quote(image);
    match failure.cause {
        _ if is_pull_needless && !are_secrets_refused => {
            let because = format!(
                "the node has the image {image}, but imagePullPolicy is Always, the default for the tag latest, \
                 and the pull fails ({})",
                quote(errors)
            );
            let next = "Set `imagePullPolicy: IfNotPresent`, or use another tag; to get newer images, fix the pull";
            Finding::new(Reason::PullFailed, because, next)
        }
        Cause::Unauthorized if !failure.is_mirror => explain_unauthorized(pod, &image),
        Cause::Dns | Cause::Connection if has_no_dns => {
            let because = format!(
                "the nameservers of node {} are not responding, so it cannot resolve the registry of {image}",
                pod.node_name()
            );
            Finding::new(Reason::NameserversSilent, because, pod.node_remedy())
        }
        _ => explain_failure(failure, &failures, &image),
    }
}

/// Explains an image that a registry delivered, and that the node cannot use.
fn explain_unusable_image(image: &str, errors: &str) -> Finding {
    let next = match Unusable::find(errors) {
        Unusable::Unsigned => {
            "Sign the image (`cosign sign --key`) with a key that is listed for it under imageSignatures in \
             the machine config"
        }
        Unusable::OtherPlatform => "Use an image that is built for this node's architecture",
        Unusable::Damaged => {
            "The image is damaged or unsupported: build and push it again, or use another"
        }
    };
    let because = format!("the image {} cannot be pulled ({})", quote(image), quote(errors));
    Finding::new(Reason::PullFailed, because, next)
}

/// Splits an image name into its registry's host and the rest.
fn split_image(image: &str) -> (&str, &str) {
    match image.split_once('/') {
        Some(("index.docker.io", rest)) => ("docker.io", rest),
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => (host, rest),
        Some(_) | None => ("docker.io", image),
    }
}

/// Picks the failure to report. Only the registry itself can establish that an image does not exist, so a mirror's 404
/// has the lowest priority. If the registry is unreachable, a broken mirror has the highest: the mirror may be the only
/// intended source.
fn pick_decisive<'a>(failures: &[PullFailure<'a>]) -> Option<PullFailure<'a>> {
    failures.iter().rev().copied().min_by_key(|failure| match (failure.is_mirror, failure.cause) {
        (false, Cause::NotFound | Cause::Unauthorized | Cause::RateLimit) => 0,
        (true, Cause::NotFound) => 3,
        (true, _) => 1,
        (false, _) => 2,
    })
}

/// Describes the decisive `failure`, and mentions a mirror among `failures` that failed for another cause.
fn explain_failure(failure: PullFailure<'_>, failures: &[PullFailure<'_>], image: &str) -> Finding {
    let (reason, problem, next) = advise(failure);
    let server = if failure.is_mirror { "the mirror" } else { "the registry" };
    let message = quote(failure.message);
    let mut because = match failure.cause {
        Cause::NotFound => format!("{server} {problem} {image} ({message})"),
        _ => format!("{server} of {image} {problem} ({message})"),
    };
    match failures.iter().find(|other| other.is_mirror && other.cause != failure.cause) {
        Some(mirror) if mirror.cause == Cause::NotFound => {
            because.push_str(", and a registry mirror does not have this image and tag");
        }
        Some(mirror) => {
            because += &format!(", and a mirror failed too ({})", quote(mirror.message));
        }
        None => {}
    }
    match failure.cause {
        Cause::Dns | Cause::Connection => Finding::new(
            reason,
            because,
            remedy!("{next}. {offline}", next, offline = Remedy::from(OFFLINE)),
        ),
        _ => Finding::new(reason, because, next),
    }
}

/// Returns the reason, the problem description and the remedy for a failed pull.
fn advise(failure: PullFailure<'_>) -> (Reason, &'static str, &'static str) {
    let unreachable = |problem, next| (Reason::RegistryUnreachable, problem, next);
    let failed = |problem, next| (Reason::PullFailed, problem, next);
    match failure.cause {
        Cause::NotFound => (Reason::ImageNotFound, "has no image", CORRECT_NAME),
        Cause::Unauthorized => failed(
            "denies access",
            "Check the image's name, and the mirror's username and password under registries in the machine config; \
             imagePullSecrets are not sent to mirrors",
        ),
        Cause::RateLimit => failed(
            "is rate-limiting pulls",
            "Log in with imagePullSecrets for a higher limit, add a mirror under registries in the machine config, or \
             wait: the node retries",
        ),
        Cause::ServerError => failed(
            "reports a server error",
            "Check that server's health, or wait: the node retries",
        ),
        Cause::NotARegistry => failed(
            "sent an unexpected response",
            "Check that the host and port are those of a registry; for a mirror, also check the path of its url and \
             overridePath in the machine config",
        ),
        Cause::Dns => unreachable(
            "is unreachable because DNS does not resolve its host",
            "Check the host name and the machines' nameservers; behind a proxy, set machine.proxy",
        ),
        Cause::Proxy => unreachable(
            "is unreachable through the proxy",
            "Check the address and credentials in machine.proxy, and that the host exists and the proxy allows it; \
             list an internal registry in machine.proxy.except",
        ),
        Cause::Untrusted => unreachable(
            "has an untrusted TLS certificate",
            "Add its CA or self-signed certificate to machine.certificates, or set its ca or insecureSkipVerify under \
             registries in the machine config",
        ),
        Cause::Validity => unreachable(
            "has a TLS certificate that is expired or not valid yet",
            "Renew the certificate, or correct the node's clock",
        ),
        Cause::WrongName => unreachable(
            "has a TLS certificate for another name",
            "Use a host name that the certificate lists, or reissue it with this host in subjectAltName; \
             the common name is ignored",
        ),
        Cause::PlainHttp | Cause::TlsRequired if failure.is_mirror => unreachable(
            "is configured with the wrong scheme",
            "Switch its url between http:// and https:// under registries in the machine config",
        ),
        Cause::PlainHttp => unreachable(
            "uses plain HTTP",
            "Set `plainHTTP: true` for this host under registries in the machine config, or enable TLS on the registry",
        ),
        Cause::TlsRequired => unreachable(
            "requires HTTPS",
            "Remove plainHTTP for this host under registries in the machine config",
        ),
        Cause::Connection => unreachable(
            "is unreachable because the connection failed",
            "Check that it is running at this host and port and that no firewall blocks it; behind a proxy, \
             set machine.proxy",
        ),
    }
}

/// Diagnoses a pull that the registry itself, not a mirror, rejected with 401 or 403.
fn explain_unauthorized(pod: PodView<'_, '_>, image: &str) -> Finding {
    let references = pod.object.spec.image_pull_secrets.iter().take(SECRETS_MAX);
    let secrets: Vec<String> = references.map(|secret| shell_safe(&secret.name)).collect();
    let problem = format!("the registry requires credentials for {image}");
    let last_attempt = pod.view.latest_event_where(&pod.object.json, "Failed", |event| {
        matches!(ContainerEvent::find(&event.message), Some(ContainerEvent::PullFailed { .. }))
    });
    match secrets.iter().find(|name| !has_registry_credentials(pod.view, name)) {
        Some(name) => Finding::new(
            Reason::PullSecretMissing,
            format!("{problem}, and there is no Secret {name} that contains them"),
            remedy!(
                "Create it with {command}, or correct imagePullSecrets",
                command = advise_creation(pod.view, name)
            ),
        ),
        // Some registries return the same status for a repository that does not exist.
        None if secrets.is_empty() => Finding::new(
            Reason::PullSecretMissing,
            format!("{problem}, and no imagePullSecrets are set"),
            remedy!(
                "Check the image's name: many registries also deny access to a repository that does not exist. If it \
                 is private, create a Secret with {command} and name it in imagePullSecrets",
                command = advise_creation(pod.view, Placeholder("NAME"))
            ),
        ),
        None if secrets
            .iter()
            .any(|name| is_created_after(pod.view, name, last_attempt.as_ref())) =>
        {
            Finding::waiting(
                Reason::Starting,
                format!("the pull of {image} has not been retried with the new Secret yet"),
            )
        }
        None => Finding::new(
            Reason::PullSecretRefused,
            format!("{problem}, and does not accept those in Secret {}", secrets.join(" or ")),
            "Check the image's name, the user and the password in the Secret, and that its server matches the image's \
             host, port and path",
        ),
    }
}

fn has_registry_credentials(view: &NamespaceView<'_>, secret: &str) -> bool {
    let Some(secret) = view.get(resources::SECRETS, secret).map(into_view::<Secret>) else {
        return false;
    };
    [".dockerconfigjson", ".dockercfg"].into_iter().any(|key| secret.data.contains_key(key))
}

/// Whether there is an Event, and the Secret is newer than its last occurrence.
fn is_created_after(view: &NamespaceView<'_>, secret: &str, event: Option<&EventSummary>) -> bool {
    let created = view.get(resources::SECRETS, secret).as_ref().and_then(creation_timestamp);
    event.is_some_and(|event| created > event.last)
}

fn advise_creation(view: &NamespaceView<'_>, name: impl Insert) -> Remedy {
    remedy!(
        "`kubectl create secret docker-registry {name} -n {namespace} --docker-server=HOST --docker-username=USER \
         --docker-password=PASSWORD`",
        name,
        namespace = view.name
    )
}
