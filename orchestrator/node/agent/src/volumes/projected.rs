//! `projected` volumes, which combine files from several sources. Secrets may be among them, so the files are never
//! written to a disk.

use std::path::Path;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{
    Pod, PodCertificateProjection, ServiceAccountTokenProjection, Volume, VolumeProjection,
};

use super::atomic_writer::{self, File, Files};
use super::driver::Driver;
use super::object_files::{self, mode_of};
use super::{LocalVolume, PublishedVolume, Request, VolumeError, downward_api, trust_bundle};
use crate::credentials::certificates::{Certificates, Credential};
use crate::credentials::tokens::Tokens;
use crate::interface::{ObjectReader, PodCertificateParams, PodRef, PodTokenRequest};
use crate::pod::spec;

/// Default token lifetime. The API server sets this field in every pod.
const DEFAULT_SECONDS: i64 = 3600;

pub(super) struct ProjectedDriver {
    pub(super) objects: Arc<dyn ObjectReader>,
    pub(super) tokens: Arc<Tokens>,
    pub(super) certificates: Arc<Certificates>,
}

impl Driver for ProjectedDriver {
    fn name(&self) -> &'static str {
        "projected"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.projected.is_some()
    }

    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let source = Request::source(request.volume.projected.as_ref())?;
        let mut files = Files::new();
        for (index, part) in source.sources.iter().flatten().enumerate() {
            if let Some(part) = &part.service_account_token {
                let file = self.token(request, part, source.default_mode, &local.in_memory())?;
                request.budget.add(&mut files, &part.path, file)?;
                continue;
            }
            if let Some(part) = &part.pod_certificate {
                let mode = mode_of(source.default_mode);
                for (path, text) in self.credential(request, index, part, &local.in_memory())? {
                    request.budget.add(
                        &mut files,
                        &path,
                        File { owner: None, content: text.into_bytes(), mode },
                    )?;
                }
                continue;
            }
            files.extend(self.files(request, part, source.default_mode)?);
        }
        object_files::publish(request, local.in_memory(), &files)
    }

    fn unpublish(&self, local: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        local.remove(&local.in_memory())
    }
}

impl ProjectedDriver {
    /// Builds the file of a projected ServiceAccount token. Falls back to the token that is already in `volume`.
    fn token(
        &self,
        request: &Request<'_>,
        projection: &ServiceAccountTokenProjection,
        mode: Option<i32>,
        volume: &Path,
    ) -> Result<File, VolumeError> {
        let params = PodTokenRequest {
            account: account_of(request),
            audience: projection.audience.clone().unwrap_or_default(),
            seconds: projection.expiration_seconds.unwrap_or(DEFAULT_SECONDS),
        };
        let read_existing = || atomic_writer::read_current(volume, &projection.path);
        let token = self.tokens.get(&PodRef::from_pod(request.pod), &params, read_existing);
        let token = token
            .map_err(|error| VolumeError::Missing(format!("failed to fetch token: {error}")))?;
        // As with the kubelet, the token is private if it is known who reads it.
        let owner = find_common_user(request.pod);
        let mode = if owner.or(request.fs_group()).is_some() { 0o600 } else { mode_of(mode) };
        Ok(File { owner, content: token.into_bytes(), mode })
    }

    /// Returns the paths and contents of the files for a pod certificate and its private key. Falls back to the
    /// volume's existing files. `index` is the position of the source in the volume.
    fn credential(
        &self,
        request: &Request<'_>,
        index: usize,
        projection: &PodCertificateProjection,
        volume: &Path,
    ) -> Result<Vec<(String, String)>, VolumeError> {
        let params =
            PodCertificateParams { account: account_of(request), source: projection.clone() };
        let source_key = (request.volume.name.clone(), index);
        let paths = [
            &projection.credential_bundle_path,
            &projection.key_path,
            &projection.certificate_chain_path,
        ];
        let paths = paths.map(|path| path.clone().filter(|path| !path.is_empty())).into_iter();
        match self.certificates.get(&PodRef::from_pod(request.pod), source_key, params) {
            Ok(Credential { key, chain }) => {
                // In the order of `paths`.
                let texts = [format!("{key}{chain}"), key, chain];
                Ok(paths.zip(texts).filter_map(|(path, text)| Some((path?, text))).collect())
            }
            Err(error) => {
                let read_existing = |path: String| {
                    atomic_writer::read_current(volume, &path).map(|text| (path, text))
                };
                paths.flatten().map(read_existing).collect::<Option<_>>().ok_or_else(|| {
                    let signer = &projection.signer_name;
                    VolumeError::Missing(format!(
                        "no certificate from the signer {signer:?}: {error}"
                    ))
                })
            }
        }
    }

    /// Builds the files of one projected source other than a token or a pod certificate.
    fn files(
        &self,
        request: &Request<'_>,
        part: &VolumeProjection,
        mode: Option<i32>,
    ) -> Result<Files, VolumeError> {
        let objects = &*self.objects;
        if let Some(part) = &part.config_map {
            return object_files::build_files(objects, request, part.into(), mode);
        }
        if let Some(part) = &part.secret {
            return object_files::build_files(objects, request, part.into(), mode);
        }
        if let Some(part) = &part.downward_api {
            return downward_api::files(request, part.items.as_deref().unwrap_or_default(), mode);
        }
        if let Some(part) = &part.cluster_trust_bundle {
            let content = trust_bundle::anchors(objects, part)?.into_bytes();
            let mut files = Files::new();
            request.budget.add(
                &mut files,
                &part.path,
                File { owner: None, content, mode: mode_of(mode) },
            )?;
            return Ok(files);
        }
        if *part == VolumeProjection::default() {
            return Ok(Files::new());
        }
        Err(VolumeError::Unsupported("projected".to_owned()))
    }
}

/// Returns the `runAsUser` that all containers have.
fn find_common_user(pod: &Pod) -> Option<u32> {
    let of_pod =
        pod.spec.as_ref()?.security_context.as_ref().and_then(|context| context.run_as_user);
    let mut users = spec::containers(pod).map(|container| {
        container.security_context.as_ref().and_then(|context| context.run_as_user).or(of_pod)
    });
    let first = users.next()?;
    u32::try_from(first?).ok().filter(|_| users.all(|user| user == first))
}

fn account_of(request: &Request<'_>) -> String {
    let spec = request.pod.spec.as_ref();
    spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default()
}
