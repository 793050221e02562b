//! Minimal TPM 2.0 client that seals a secret to all images signed by one key ([`podium_init::sealing`]).
//!
//! It encodes eleven commands from "Trusted Platform Module Library", part 3, directly, because existing libraries
//! either link C code or offer little more than [`sized`]. Loaded objects are flushed when the device is closed. The
//! secret is not encrypted in transit to the TPM (docs/security/secure-boot.md).

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_init::sealing::{self, sha256};
use serde::{Deserialize, Serialize};

/// TPM device that goes through the kernel's resource manager.
const DEVICE: &str = "/dev/tpmrm0";
/// Path at which systemd's stub exposes the image's `.pcrsig` section.
const SIGNATURE: &str = "/.extra/tpm2-pcr-signature.json";

/// A command code and its description for error messages.
type Command = (u32, &'static str);
const CREATE_PRIMARY: Command =
    (0x131, "to create its storage key (if the TPM has an owner, clear it in the firmware setup)");
const CREATE: Command = (0x153, "to seal");
const LOAD: Command =
    (0x157, "the sealed secret: another TPM has sealed it, or this one was cleared");
const UNSEAL: Command = (0x15e, "to unseal: another key has signed this image");
const LOAD_EXTERNAL: Command = (0x167, "the key that signs images");
const POLICY_AUTHORIZE: Command = (0x16a, "the signed policy");
const START_SESSION: Command = (0x176, "a session");
const VERIFY_SIGNATURE: Command =
    (0x177, "the image's signature: what has booted is not what was signed");
const POLICY_PCR: Command = (sealing::POLICY_PCR, "to evaluate the PCR policy");
const EXTEND: Command = (0x182, "to extend the PCR");
const POLICY_DIGEST: Command = (0x189, "to return the policy digest");

const OWNER: u32 = 0x4000_0001;
const NULL_HANDLE: u32 = 0x4000_0007;
/// Handle of the password session, used with an empty password.
const PASSWORD: u32 = 0x4000_0009;
const SHA256: [u8; 2] = [0, 0x0b];
const NULL: [u8; 2] = [0, 0x10];
const EMPTY: [u8; 2] = [0, 0];
/// Empty outside info and PCR selection for a new object's creation data.
const NO_CREATION_DATA: [u8; 6] = [0; 6];

/// Storage key template from "TCG TPM v2.0 Provisioning Guidance": P-256 with AES-128-CFB. The TPM derives the same key
/// every time.
const STORAGE_KEY: [u8; 26] = [
    0, 0x23, 0, 0x0b, 0, 3, 4, 0x72, 0, 0, 0, 6, 0, 0x80, 0, 0x43, 0, 0x10, 0, 3, 0, 0x10, 0, 0, 0,
    0,
];
/// Template for sealed data that is fixed to this TPM and released only by policy.
const SEALED_DATA: [u8; 8] = [0, 8, 0, 0x0b, 0, 0, 4, 0x12];
/// Public area of an RSA-2048 key with the default exponent, excluding the modulus.
const SIGNING_KEY: [u8; 20] =
    [0, 1, 0, 0x0b, 0, 6, 0, 0x40, 0, 0, 0, 0x10, 0, 0x10, 8, 0, 0, 0, 0, 0];
const RSASSA: [u8; 2] = [0, 0x14];

/// Error from a TPM operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TpmError {
    #[error("the machine has no TPM 2.0")]
    Absent,
    #[error("the image is not signed for a TPM, or was not started by UEFI")]
    Unsigned,
    #[error("communicating with the TPM")]
    Device(#[from] io::Error),
    #[error("the TPM refuses {operation} (code {code:#x})")]
    Refused { operation: &'static str, code: u32 },
    #[error("the TPM's response is truncated")]
    Truncated,
}

/// A TPM-sealed secret: `TPM2B_PRIVATE` and `TPM2B_PUBLIC`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SealedSecret(Vec<u8>);

/// An open TPM device.
pub(crate) struct Tpm {
    device: File,
    /// The file with the public key that signs images.
    signer: PathBuf,
    /// The file with the signed PCR policy of the running image.
    signature: PathBuf,
}

impl Tpm {
    pub(crate) fn new(device: File, signer: PathBuf, signature: PathBuf) -> Self {
        Self { device, signer, signature }
    }

    pub(crate) fn open() -> Result<Self, TpmError> {
        match File::options().read(true).write(true).open(DEVICE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(TpmError::Absent),
            opened => Ok(Self::new(opened?, sealing::SIGNER.into(), SIGNATURE.into())),
        }
    }

    /// Seals a secret to all images from the running image's signer, and verifies that the running image can unseal it.
    pub(crate) fn seal(&mut self, secret: &[u8; 32]) -> Result<SealedSecret, TpmError> {
        let authorized = sha256(&[
            &[0; 32],
            &POLICY_AUTHORIZE.0.to_be_bytes(),
            &object_name(&signer(&self.signer)?),
        ]);
        let public = [&SEALED_DATA[..], &sized(&sha256(&[&authorized])), &NULL, &EMPTY].concat();
        let sensitive = [&EMPTY[..], &sized(secret)].concat();
        let parent = self.storage_key()?;
        let parameters = [&sized(&sensitive)[..], &sized(&public), &NO_CREATION_DATA];
        let response = self.call(CREATE, &[parent], Some(PASSWORD), &parameters)?;
        let (private, rest) = take_sized(response.get(4..).unwrap_or_default())?;
        let sealed = SealedSecret([sized(private), sized(take_sized(rest)?.0)].concat());
        self.unseal_with_parent(parent, &sealed).map(|_| sealed)
    }

    /// Unseals the secret. Works only if a signed image was booted and [`Tpm::close`] has not been called.
    pub(crate) fn unseal(&mut self, sealed: &SealedSecret) -> Result<Vec<u8>, TpmError> {
        let parent = self.storage_key()?;
        self.unseal_with_parent(parent, sealed)
    }

    /// Blocks unsealing until the next boot, because code started from a config is untrusted.
    pub(crate) fn close(&mut self) -> Result<(), TpmError> {
        self.extend(&sha256(&[b"podium: STATE is open"]))
    }

    /// Extends PCR 11 with a digest.
    pub(crate) fn extend(&mut self, digest: &[u8; 32]) -> Result<(), TpmError> {
        let parameters = [&1u32.to_be_bytes()[..], &SHA256, digest];
        self.call(EXTEND, &[sealing::PCR], Some(PASSWORD), &parameters).map(drop)
    }

    fn unseal_with_parent(
        &mut self,
        parent: u32,
        sealed: &SealedSecret,
    ) -> Result<Vec<u8>, TpmError> {
        let object = parse_u32(&self.call(LOAD, &[parent], Some(PASSWORD), &[&sealed.0])?)?;
        let session = self.signed_session()?;
        let response = self.call(UNSEAL, &[object], Some(session), &[])?;
        Ok(take_sized(response.get(4..).unwrap_or_default())?.0.to_vec())
    }

    /// Starts a policy session that proves the signer authorized the booted image, and returns its handle.
    fn signed_session(&mut self) -> Result<u32, TpmError> {
        const POLICY: [u8; 1] = [1];
        let signer = signer(&self.signer)?;
        let signature = signature(&self.signature).ok_or(TpmError::Unsigned)?;
        // Load the signer's public key.
        let parameters = [&EMPTY[..], &sized(&signer), &OWNER.to_be_bytes()];
        let key = parse_u32(&self.call(LOAD_EXTERNAL, &[], None, &parameters)?)?;
        // Start a session, and bind its policy to the current PCR values.
        let parameters = [&sized(&[0; 16])[..], &EMPTY, &POLICY, &NULL, &SHA256];
        let session = parse_u32(&self.call(
            START_SESSION,
            &[NULL_HANDLE, NULL_HANDLE],
            None,
            &parameters,
        )?)?;
        self.call(POLICY_PCR, &[session], None, &[&EMPTY, &sealing::SELECTION])?;
        let response = self.call(POLICY_DIGEST, &[session], None, &[])?;
        let (policy, _) = take_sized(&response)?;
        // Have the TPM verify the signature of that policy, and authorize the session with the resulting ticket.
        let parameters = [&sized(&sha256(&[policy]))[..], &RSASSA, &SHA256, &sized(&signature)];
        let ticket = self.call(VERIFY_SIGNATURE, &[key], None, &parameters)?;
        let parameters = [&sized(policy)[..], &EMPTY, &sized(&object_name(&signer)), &ticket];
        self.call(POLICY_AUTHORIZE, &[session], None, &parameters).map(|_| session)
    }

    fn storage_key(&mut self) -> Result<u32, TpmError> {
        let parameters = [&sized(&[0; 4])[..], &sized(&STORAGE_KEY), &NO_CREATION_DATA];
        parse_u32(&self.call(CREATE_PRIMARY, &[OWNER], Some(PASSWORD), &parameters)?)
    }

    /// Sends a command and returns the response without its header.
    fn call(
        &mut self,
        (command_code, operation): Command,
        handles: &[u32],
        session: Option<u32>,
        parameters: &[&[u8]],
    ) -> Result<Vec<u8>, TpmError> {
        /// `TPM_RC_YIELDED`, `TPM_RC_TESTING` and `TPM_RC_RETRY`, returned after the kernel's own retries.
        const RETRYABLE: [u32; 3] = [0x908, 0x90a, 0x922];
        const TPM_ST_NO_SESSIONS: u16 = 0x8001;
        const TPM_ST_SESSIONS: u16 = 0x8002;
        let mut body: Vec<u8> = handles.iter().flat_map(|handle| handle.to_be_bytes()).collect();
        if let Some(session) = session {
            // Without a nonce, attributes or a password.
            body.extend([&9u32.to_be_bytes()[..], &session.to_be_bytes(), &[0; 5]].concat());
        }
        body.extend(parameters.concat());
        // A header has 10 bytes: the tag, the total length, and from byte 6 the command or response code.
        let tag = if session.is_some() { TPM_ST_SESSIONS } else { TPM_ST_NO_SESSIONS };
        let length = u32::try_from(body.len().saturating_add(10)).unwrap_or_default();
        let command =
            [&tag.to_be_bytes()[..], &length.to_be_bytes(), &command_code.to_be_bytes(), &body];
        let mut code = 0;
        for _ in 0..3 {
            self.device.write_all(&command.concat())?;
            let mut response = vec![0; 4096];
            let length = self.device.read(&mut response)?;
            code = parse_u32(response.get(6..length).unwrap_or_default())?;
            match code {
                0 => return Ok(response.get(10..length).unwrap_or_default().to_vec()),
                code if RETRYABLE.contains(&code) => {}
                _ => break,
            }
        }
        Err(TpmError::Refused { operation, code })
    }
}

/// The key that has signed this image, as `TPMT_PUBLIC`.
fn signer(file: &Path) -> Result<Vec<u8>, TpmError> {
    let modulus = fs::read(file).map_err(|_| TpmError::Unsigned)?;
    Ok([&SIGNING_KEY[..], &sized(&modulus)].concat())
}

/// Reads the signature of the running image's PCR policy.
fn signature(file: &Path) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct PcrBanks {
        sha256: Vec<SignedPolicy>,
    }
    #[derive(Deserialize)]
    struct SignedPolicy {
        sig: String,
    }
    let banks: PcrBanks = serde_json::from_str(&fs::read_to_string(file).ok()?).ok()?;
    STANDARD.decode(&banks.sha256.first()?.sig).ok()
}

fn object_name(public: &[u8]) -> Vec<u8> {
    [&SHA256[..], &sha256(&[public])].concat()
}

/// Encodes a `TPM2B`: length-prefixed bytes.
fn sized(bytes: &[u8]) -> Vec<u8> {
    [&u16::try_from(bytes.len()).unwrap_or_default().to_be_bytes(), bytes].concat()
}

fn take_sized(bytes: &[u8]) -> Result<(&[u8], &[u8]), TpmError> {
    let (length, rest) = bytes.split_first_chunk().ok_or(TpmError::Truncated)?;
    rest.split_at_checked(u16::from_be_bytes(*length).into()).ok_or(TpmError::Truncated)
}

fn parse_u32(response: &[u8]) -> Result<u32, TpmError> {
    response.first_chunk().copied().map(u32::from_be_bytes).ok_or(TpmError::Truncated)
}
