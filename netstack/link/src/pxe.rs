//! I/O-free proxyDHCP responder for network boot (PXE 2.1, 2.2.3; HTTP boot in UEFI 2.10, 24.7). It offers a boot file
//! and leaves addresses to the network's DHCP server. Only UEFI clients of the image's architecture are answered,
//! because no other can boot it.

use std::net::Ipv4Addr;

/// The port that firmware queries after it has an address.
pub const BOOT_SERVICE_PORT: u16 = 4011;
/// The boot file's name for both TFTP and HTTP.
pub const FILE: &str = "podium.efi";

/// The size of the fixed DHCP header (RFC 2131, figure 1), including the magic cookie.
const HEAD_BYTES: usize = 240;
const COOKIE: [u8; 4] = [99, 130, 83, 99];
const YOUR_ADDRESS_OFFSET: usize = 16;
const NEXT_SERVER_OFFSET: usize = 20;
/// The start of the server name, which the file name follows. Together they take 192 bytes.
const SERVER_NAME_OFFSET: usize = 44;
const FILE_OFFSET: usize = 108;

const BOOT_REQUEST: u8 = 1;
const BOOT_REPLY: u8 = 2;

const KIND: u8 = 53;
const SERVER: u8 = 54;
const CLASS: u8 = 60;
const BOOT_FILE: u8 = 67;
const ARCHITECTURE: u8 = 93;
const MACHINE_ID: u8 = 97;
const END: u8 = 255;

const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const ACKNOWLEDGEMENT: u8 = 5;

/// The IANA processor architecture types with which firmware asks for PXE and for HTTP boot.
type ClientTypes = (&'static [u8], u8);
/// Firmware uses either 7 or 9 for x86-64.
const AMD64: ClientTypes = (&[7, 9], 16);
const ARM64: ClientTypes = (&[11], 19);
/// A machine serves its own image.
const SERVED: ClientTypes = if cfg!(target_arch = "aarch64") { ARM64 } else { AMD64 };

/// The port on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The DHCP port; the reply is broadcast.
    Dhcp,
    /// [`BOOT_SERVICE_PORT`]; the reply is unicast.
    BootService,
}

/// Builds a reply that offers the boot file at `server`, by TFTP or on `http_port`. Returns `None` for other requests.
pub fn answer(request: &[u8], port: Port, server: Ipv4Addr, http_port: u16) -> Option<Vec<u8>> {
    answer_for(SERVED, request, port, (server, http_port))
}

/// Builds the ProxyDHCP reply that offers the boot file at `server`. Returns `None` unless the request comes from PXE
/// or HTTP boot firmware with one of the given architecture types.
fn answer_for(
    (pxe_architectures, http_architecture): ClientTypes,
    request: &[u8],
    port: Port,
    (server, http_port): (Ipv4Addr, u16),
) -> Option<Vec<u8>> {
    let (header, options) = request.split_first_chunk::<HEAD_BYTES>()?;
    if header.first() != Some(&BOOT_REQUEST) || !header.ends_with(&COOKIE) {
        return None;
    }
    let reply_type = match (port, find_option(options, KIND)?) {
        (Port::Dhcp, [DISCOVER]) => OFFER,
        (Port::BootService, [REQUEST]) => ACKNOWLEDGEMENT,
        _ => return None,
    };
    let (class, file) = match find_option(options, ARCHITECTURE)? {
        [0, architecture] if pxe_architectures.contains(architecture) => {
            ("PXEClient", FILE.to_owned())
        }
        [0, architecture] if *architecture == http_architecture => {
            ("HTTPClient", format!("http://{server}:{http_port}/{FILE}"))
        }
        _ => return None,
    };
    if !find_option(options, CLASS)?.starts_with(class.as_bytes()) {
        return None;
    }

    // Echo the transaction ID and the client and relay addresses.
    let mut reply = header.to_vec();
    let mut overwrite = |offset: usize, bytes: &[u8]| {
        reply.iter_mut().skip(offset).zip(bytes).for_each(|(to, from)| *to = *from);
    };
    overwrite(0, &[BOOT_REPLY]);
    overwrite(YOUR_ADDRESS_OFFSET, &[0; 4]);
    overwrite(NEXT_SERVER_OFFSET, &server.octets());
    overwrite(SERVER_NAME_OFFSET, &[0; 192]);
    overwrite(FILE_OFFSET, file.as_bytes());
    let machine_id = find_option(options, MACHINE_ID).map(|machine_id| (MACHINE_ID, machine_id));
    let own_options: [(u8, &[u8]); 4] = [
        (KIND, &[reply_type]),
        (SERVER, &server.octets()),
        (CLASS, class.as_bytes()),
        (BOOT_FILE, file.as_bytes()),
    ];
    for (code, value) in own_options.into_iter().chain(machine_id) {
        reply.extend([code, u8::try_from(value.len()).ok()?]);
        reply.extend(value);
    }
    reply.push(END);
    Some(reply)
}

/// Returns the value of the DHCP option with the code `wanted`. Code 0 is padding.
fn find_option(mut options: &[u8], wanted: u8) -> Option<&[u8]> {
    loop {
        options = match options {
            [0, rest @ ..] => rest,
            [code, length, rest @ ..] if *code != END => {
                let (value, rest) = rest.split_at_checked(usize::from(*length))?;
                if *code == wanted {
                    return Some(value);
                }
                rest
            }
            _ => return None,
        };
    }
}

/// Builds a firmware DHCPDISCOVER for tests and the fuzzer.
#[doc(hidden)]
pub fn discovery(architecture: u8, class: &str) -> Vec<u8> {
    let mut request = [[1, 1, 6, 0, 9, 9, 9, 9].as_slice(), &[0; 228], &COOKIE].concat();
    request.extend([KIND, 1, DISCOVER, 0, ARCHITECTURE, 2, 0, architecture]);
    request.extend([CLASS, u8::try_from(class.len()).unwrap_or_default()]);
    request.extend(class.as_bytes());
    request.push(END);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(request: &[u8], port: Port) -> Option<Vec<u8>> {
        answer_for(AMD64, request, port, (Ipv4Addr::new(10, 0, 0, 5), 6446))
    }

    #[test]
    fn arm64_image_is_offered_only_to_arm64_firmware() {
        let is_offered = |architecture, class| {
            let request = discovery(architecture, class);
            answer_for(ARM64, &request, Port::Dhcp, (Ipv4Addr::LOCALHOST, 80)).is_some()
        };
        assert!(is_offered(11, "PXEClient") && is_offered(19, "HTTPClient"));
        assert!(!is_offered(7, "PXEClient") && !is_offered(16, "HTTPClient"));
        assert!(!is_offered(10, "PXEClient"), "32-bit ARM");
    }

    #[test]
    fn firmware_is_offered_the_file_and_no_address() {
        for (architecture, class, file) in [
            (7, "PXEClient:Arch:00007", "podium.efi"),
            (16, "HTTPClient:Arch:00016", "http://10.0.0.5:6446/podium.efi"),
        ] {
            let offer = answered(&discovery(architecture, class), Port::Dhcp).expect("an offer");
            assert_eq!(offer[..8], [2, 1, 6, 0, 9, 9, 9, 9]);
            assert_eq!(offer[16..24], [0, 0, 0, 0, 10, 0, 0, 5]);
            assert_eq!(find_option(&offer[HEAD_BYTES..], KIND), Some([OFFER].as_slice()));
            assert_eq!(find_option(&offer[HEAD_BYTES..], BOOT_FILE), Some(file.as_bytes()));
        }
    }

    #[test]
    fn unsupported_requests_are_ignored() {
        assert_eq!(answered(&discovery(0, "PXEClient"), Port::Dhcp), None, "a BIOS");
        assert_eq!(answered(&discovery(11, "PXEClient"), Port::Dhcp), None, "ARM");
        assert_eq!(answered(&discovery(7, "MSFT 5.0"), Port::Dhcp), None, "no firmware");
        let mut request = discovery(7, "PXEClient");
        request[HEAD_BYTES + 2] = REQUEST;
        assert_eq!(answered(&request, Port::Dhcp), None, "it asks for its address");
        assert!(answered(&request, Port::BootService).is_some());
        for length in 0..request.len() - 1 {
            assert_eq!(answered(&request[..length], Port::BootService), None, "{length} bytes");
        }
    }
}
