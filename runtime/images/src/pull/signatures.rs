//! Lookup of cosign signatures at the endpoint that resolved an image, before the rest of the image is fetched.
//!
//! cosign stores them under the tag `sha256-….sig`, or in bundles that are listed by the referrers API or under the
//! fallback tag `sha256-…`. The registry is untrusted; only verification with a key counts.

use serde_json::Value;

use super::remote::RemoteRepository;
use super::{MANIFEST_BYTES_MAX, Pull, PullError};
use crate::manifest::ACCEPT;
use crate::reference::Digest;
use crate::registry::{Endpoint, RegistryError};
use crate::signature::{PayloadFormat, Signature, SignatureRule, rule_for};

/// The limit on signatures examined per image and format. Anyone with push access can add more.
const SIGNATURES_MAX: usize = 32;
/// Maximum size of a signature. A Sigstore bundle with its proofs has about 10 kB.
const SIGNATURE_BYTES_MAX: usize = 256 << 10;
const SIMPLE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
/// The media type prefix of Sigstore bundles. A version follows it.
const BUNDLE: &str = "application/vnd.dev.sigstore.bundle";

struct Search<'a> {
    remote: &'a RemoteRepository<'a>,
    endpoint: &'a Endpoint,
    rule: &'a SignatureRule,
    image: &'a Digest,
    /// The number of signatures that were not accepted.
    others: usize,
}

impl Pull<'_> {
    /// Fetches and stores a valid signature, if the policy requires one.
    pub(super) async fn require_signature(
        &self,
        remote: &RemoteRepository<'_>,
        endpoint: &Endpoint,
        image: &Digest,
    ) -> Result<(), PullError> {
        let Some(rule) = rule_for(&self.config.signatures, self.reference) else { return Ok(()) };
        if self.store.is_signed(image, rule) {
            return Ok(());
        }
        // `others` counts the signatures that are found but not accepted.
        let mut search = Search { remote, endpoint, rule, image, others: 0 };
        let signature = match search.under_tag().await? {
            Some(signature) => Some(signature),
            None => search.in_bundles().await?,
        };
        let signature = signature.ok_or_else(|| PullError::Unsigned {
            reference: self.reference.to_string(),
            digest: image.clone(),
            rule: rule.images.clone(),
            others: search.others,
        })?;
        self.store.add_signature(image, signature).map_err(|source| self.disk_error(source))
    }
}

impl Search<'_> {
    /// Searches the manifest under cosign's `.sig` tag for an accepted signature.
    async fn under_tag(&mut self) -> Result<Option<Signature>, PullError> {
        let manifest = self.manifest(&format!("sha256-{}.sig", self.image.hex())).await?;
        // Newest first.
        for layer in entries(&manifest, "layers").rev().take(SIGNATURES_MAX) {
            let Some(signature) = layer["annotations"][SIMPLE_ANNOTATION].as_str() else {
                continue;
            };
            let Ok(payload) = String::from_utf8(self.blob(layer).await?) else { continue };
            let signature =
                Signature { form: PayloadFormat::Simple, payload, signature: signature.to_owned() };
            if self.check_signature(&signature) {
                return Ok(Some(signature));
            }
        }
        Ok(None)
    }

    /// Searches the Sigstore bundles among the image's referrers for an accepted signature.
    async fn in_bundles(&mut self) -> Result<Option<Signature>, PullError> {
        let repository = self.remote.reference.repository();
        let image = self.image;
        // Registries without the referrers API fail in many different ways.
        let listed = self.endpoint.referrers(repository, image.as_str(), MANIFEST_BYTES_MAX).await;
        let mut index: Value = listed.map(|bytes| parse_or_null(&bytes)).unwrap_or_default();
        if entries(&index, "manifests").next().is_none() {
            index = self.manifest(&format!("sha256-{}", image.hex())).await?;
        }
        // Some registries omit the artifact type, so other referrers are examined too.
        let mut referrers: Vec<&Value> = entries(&index, "manifests").collect();
        referrers.sort_by_key(|referrer| !is_bundle(&referrer["artifactType"]));
        for referrer in referrers.into_iter().take(SIGNATURES_MAX) {
            let Some(digest) = digest(referrer) else { continue };
            let manifest = self.manifest(digest.as_str()).await?;
            let layer = entries(&manifest, "layers").find(|layer| is_bundle(&layer["mediaType"]));
            let Some(layer) = layer else { continue };
            if let Some(signature) = Signature::in_bundle(&self.blob(layer).await?)
                && self.check_signature(&signature)
            {
                return Ok(Some(signature));
            }
        }
        Ok(None)
    }

    /// Returns whether the rule accepts the signature, and counts it if not.
    fn check_signature(&mut self, signature: &Signature) -> bool {
        let is_accepted = self.rule.accepts(signature, self.image);
        self.others += usize::from(!is_accepted);
        is_accepted
    }

    /// Fetches a manifest. Returns JSON null if it does not exist.
    async fn manifest(&self, selector: &str) -> Result<Value, PullError> {
        let repository = self.remote.reference.repository();
        let fetch = || self.endpoint.manifest(repository, selector, ACCEPT, MANIFEST_BYTES_MAX);
        Ok(parse_or_null(&or_empty(self.remote.retry(fetch).await)?))
    }

    /// Fetches a blob. Returns no bytes if it does not exist or is too large for a signature.
    async fn blob(&self, layer: &Value) -> Result<Vec<u8>, PullError> {
        let fits = layer["size"].as_u64().is_some_and(|size| size <= SIGNATURE_BYTES_MAX as u64);
        if !fits {
            return Ok(Vec::new());
        }
        let Some(digest) = digest(layer) else { return Ok(Vec::new()) };
        let repository = self.remote.reference.repository();
        let fetch = || self.endpoint.blob(repository, digest.as_str(), SIGNATURE_BYTES_MAX);
        or_empty(self.remote.retry(fetch).await)
    }
}

fn or_empty(fetched: Result<bytes::Bytes, PullError>) -> Result<Vec<u8>, PullError> {
    match fetched {
        Err(PullError::Registry { places, .. })
            if matches!(places.as_slice(), [RegistryError::NotFound { .. }]) =>
        {
            Ok(Vec::new())
        }
        fetched => fetched.map(Vec::from),
    }
}

/// A malformed document lists no signatures, so the image is rejected unless another document has one.
fn parse_or_null(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_default()
}

fn entries<'a>(document: &'a Value, field: &str) -> std::slice::Iter<'a, Value> {
    document[field].as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

fn digest(descriptor: &Value) -> Option<Digest> {
    descriptor["digest"].as_str()?.parse().ok()
}

fn is_bundle(kind: &Value) -> bool {
    kind.as_str().is_some_and(|kind| kind.starts_with(BUNDLE))
}
