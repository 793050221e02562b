//! Offload features of an interface, the counterpart of `ethtool --show-features` and `--features`. The kernel's
//! `Documentation/networking/netdev-features.rst` describes them.
//!
//! Unsafe code is needed because SIOCETHTOOL reads and writes a buffer whose layout is defined only in linux/ethtool.h.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

const GET_STRING_COUNT: u32 = 0x37;
const GET_STRINGS: u32 = 0x1b;
const GET_FEATURES: u32 = 0x3a;
const SET_FEATURES: u32 = 0x3b;
/// `ETH_SS_FEATURES`: the string set that names each feature bit.
const FEATURE_NAMES: u32 = 4;
/// `ETH_GSTRING_LEN`, in 32-bit words.
const NAME_WORDS: usize = 8;
/// The number of features in one block of a request.
const BLOCK_BITS: usize = 32;

/// A feature of one interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Feature {
    /// The kernel's name, such as `tx-tcp-segmentation`.
    pub name: String,
    pub is_changeable: bool,
    /// The setting. A requested feature stays inactive while one that it depends on is off.
    pub is_requested: bool,
    pub is_active: bool,
}

/// Lists the features of an interface.
pub fn list_features(link: &str) -> io::Result<Vec<Feature>> {
    let names = list_names(link)?;
    let mut request = vec![GET_FEATURES, to_word(names.len().div_ceil(BLOCK_BITS))?];
    request.resize(2 + 4 * names.len().div_ceil(BLOCK_BITS), 0);
    // SAFETY: the kernel writes the header and at most the number of blocks given in it, of four words each.
    unsafe { call(link, &mut request) }?;
    let (blocks, _) = request.get(2..).unwrap_or_default().as_chunks::<4>();
    let mut features = Vec::new();
    for ([changeable, requested, active, _], names) in blocks.iter().zip(names.chunks(BLOCK_BITS)) {
        features.extend(names.iter().enumerate().map(|(bit, name)| Feature {
            name: name.clone(),
            is_changeable: changeable >> bit & 1 == 1,
            is_requested: requested >> bit & 1 == 1,
            is_active: active >> bit & 1 == 1,
        }));
    }
    Ok(features)
}

/// Turns the named features on or off, and leaves the others. The kernel ignores features that cannot change. Needs
/// CAP_NET_ADMIN.
pub fn request_features(link: &str, settings: &BTreeMap<String, bool>) -> io::Result<()> {
    let names = list_names(link)?;
    let mut request = vec![SET_FEATURES, to_word(names.len().div_ceil(BLOCK_BITS))?];
    for names in names.chunks(BLOCK_BITS) {
        let (mut valid, mut requested) = (0, 0);
        for (bit, name) in names.iter().enumerate() {
            if let Some(is_on) = settings.get(name) {
                valid |= 1 << bit;
                requested |= u32::from(*is_on) << bit;
            }
        }
        request.extend([valid, requested]);
    }
    // SAFETY: the kernel reads the header and the number of blocks given in it, of two words each.
    unsafe { call(link, &mut request) }
}

/// Returns the name of each feature bit.
fn list_names(link: &str) -> io::Result<Vec<String>> {
    // `struct ethtool_sset_info`. The mask of string sets has 64 bits; both architectures are little-endian.
    let mut request = [GET_STRING_COUNT, 0, 1 << FEATURE_NAMES, 0, 0];
    // SAFETY: the kernel writes the header of four words, and one word for the only string set in the mask.
    unsafe { call(link, &mut request) }?;
    let [.., count] = request;
    let mut request = vec![GET_STRINGS, FEATURE_NAMES, count];
    request.resize(3 + NAME_WORDS * count as usize, 0);
    // SAFETY: the kernel writes the header and `count` names. The number of features is a constant of the kernel.
    unsafe { call(link, &mut request) }?;
    let decode = |words: &[u32]| {
        let bytes = words.iter().flat_map(|word| word.to_ne_bytes());
        bytes.take_while(|byte| *byte != 0).map(char::from).collect()
    };
    Ok(request.get(3..).unwrap_or_default().chunks(NAME_WORDS).map(decode).collect())
}

fn to_word(count: usize) -> io::Result<u32> {
    u32::try_from(count).map_err(io::Error::other)
}

/// Sends a request, whose first word is the command, and lets the kernel write the response into it.
///
/// # Safety
/// `request` must be as long as the command's request and response.
unsafe fn call(link: &str, request: &mut [u32]) -> io::Result<()> {
    let mut name = [0; libc::IFNAMSIZ];
    if link.len() >= name.len() {
        return Err(Errno::ENODEV.into());
    }
    for (to, byte) in name.iter_mut().zip(link.bytes()) {
        *to = libc::c_char::from_ne_bytes([byte]);
    }
    let data = libc::__c_anonymous_ifr_ifru { ifru_data: request.as_mut_ptr().cast() };
    let mut interface = libc::ifreq { ifr_name: name, ifr_ifru: data };
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: `interface` and the buffer that it points to live for the call, and the caller vouches for the length.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut interface) };
    Errno::result(result)?;
    Ok(())
}
