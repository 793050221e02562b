//! `--with-registry-auth`: the Secret with this host's credentials for the registries that a stack uses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_compose::{Stack, names};
use podium_images::Reference;
use serde_json::{Map, json};

use super::objects::Object;
use super::project::Warnings;
use crate::cluster::load_image;
use crate::cluster::objects::Workload;
use crate::connect::api::decode;

pub(super) const SECRET: &str = "stack-registry-auth";

pub(super) fn build_secret(
    stack: &Stack,
    namespace: &str,
    warnings: &Warnings,
) -> anyhow::Result<Object> {
    let mut logins = Map::new();
    for workload in &stack.workloads {
        let workload: Workload = decode(&workload.object.to_json())?;
        let Ok(image) = workload.image().parse::<Reference>() else { continue };
        if let Some(login) = load_image::find_credentials(&image).first() {
            logins.insert(
                image.host().to_owned(),
                json!({"username": login.username, "password": login.password}),
            );
        }
    }
    if logins.is_empty() {
        warnings.warn(
            "this host has no login for the registries of the stack's images; run `docker login`",
        );
    }
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/dockerconfigjson",
        "metadata": {"name": SECRET, "namespace": namespace, "labels": {names::STACK: namespace}},
        "data": {".dockerconfigjson": STANDARD.encode(json!({"auths": logins}).to_string())}});
    secret.try_into()
}
