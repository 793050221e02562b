//! PXE server: advertises the boot file ([`podium_link::pxe`]) and serves it over TFTP or HTTP.
//!
//! It uses dedicated threads, so that waiting for disks and firmware does not block the node's two runtime threads.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use podium_link::dhcp::message::{CLIENT_PORT, SERVER_PORT};
use podium_link::pxe::{self, Port};
use podium_link::tftp::{self, Transfer};
use socket2::Type;
use tokio::sync::{Semaphore, watch};

use super::{bind_to_link, first_v4, udp_socket};

/// The port that serves the boot image. It uses plain HTTP, because firmware does not know the cluster CA and verifies
/// the image's signature instead.
const HTTP_PORT: u16 = 6446;
/// Maximum concurrent transfers, enough for a rack powered on at once. Further clients retry.
const TRANSFERS_MAX: usize = 32;
/// Retransmission timeout.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(1);
const TRIES: u32 = 6;
/// Timeout for a whole transfer. Slow firmware needs a minute.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
const HEAD_BYTES_MAX: u64 = 4096;

/// The image file and the semaphore that limits transfers.
#[derive(Clone)]
struct Image {
    file: Arc<File>,
    bytes: u64,
    slots: Arc<Semaphore>,
}

/// Starts the server threads, which run until the process exits.
pub(super) fn serve(
    link: &str,
    file: File,
    addresses: watch::Receiver<Vec<IpAddr>>,
) -> io::Result<()> {
    let slots = Arc::new(Semaphore::new(TRANSFERS_MAX));
    let image = Image { bytes: file.metadata()?.len(), file: Arc::new(file), slots };
    for (number, port) in [(SERVER_PORT, Port::Dhcp), (pxe::BOOT_SERVICE_PORT, Port::BootService)] {
        let addresses = addresses.clone();
        serve_udp(udp_socket(link, number)?, move |socket, request, from| {
            let own_address = first_v4(&addresses);
            let Some(response) = own_address
                .and_then(|own_address| pxe::answer(request, port, own_address, HTTP_PORT))
            else {
                return;
            };
            let broadcast = SocketAddr::from((Ipv4Addr::BROADCAST, CLIENT_PORT));
            // The client retries if the response is lost.
            let _ = socket.send_to(&response, if port == Port::Dhcp { broadcast } else { from });
        })?;
    }
    let tftp_image = image.clone();
    serve_udp(udp_socket(link, tftp::PORT)?, move |_, request, from| {
        if let Some(transfer) = Transfer::requested(request, tftp_image.bytes) {
            tftp_image.spawn_transfer(from, move |image| image.send_by_tftp(transfer, from));
        }
    })?;
    let listener = bind_to_link(link, Type::STREAM, HTTP_PORT)?;
    listener.listen(64)?;
    let listener = TcpListener::from(listener);
    spawn(move || {
        loop {
            match listener.accept() {
                Ok((stream, from)) => {
                    image.spawn_transfer(from, |image| image.send_by_http(stream));
                }
                Err(_) => thread::sleep(RETRANSMIT_TIMEOUT),
            }
        }
    })
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("netboot".to_owned()).spawn(work).map(drop)
}

fn serve_udp(
    socket: UdpSocket,
    handle: impl Fn(&UdpSocket, &[u8], SocketAddr) + Send + 'static,
) -> io::Result<()> {
    spawn(move || {
        let mut datagram = [0; 1500];
        loop {
            match socket.recv_from(&mut datagram) {
                Ok((length, from)) => {
                    handle(&socket, datagram.get(..length).unwrap_or_default(), from);
                }
                Err(_) => thread::sleep(RETRANSMIT_TIMEOUT),
            }
        }
    })
}

impl Image {
    /// Runs a transfer on a new thread if the transfer limit allows. The closure returns whether the file was
    /// delivered.
    fn spawn_transfer(
        &self,
        to: SocketAddr,
        send: impl FnOnce(&Self) -> io::Result<bool> + Send + 'static,
    ) {
        let Ok(permit) = Arc::clone(&self.slots).try_acquire_owned() else { return };
        let image = self.clone();
        let _ = spawn(move || {
            match send(&image) {
                Ok(true) => tracing::info!("sent the boot image to {}", to.ip()),
                Ok(false) => {}
                Err(error) => tracing::debug!(%to, %error, "cannot send the boot image"),
            }
            drop(permit);
        });
    }

    fn read(&self, part: Range<u64>) -> io::Result<Vec<u8>> {
        let length = part.end.saturating_sub(part.start);
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, part.start).map(|()| bytes)
    }

    /// Serves the image over TFTP, retransmitting until the client acknowledges. Returns whether it was delivered.
    fn send_by_tftp(&self, mut transfer: Transfer, to: SocketAddr) -> io::Result<bool> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(to)?;
        socket.set_read_timeout(Some(RETRANSMIT_TIMEOUT))?;
        if transfer.file != pxe::FILE {
            return socket.send(tftp::NOT_FOUND).map(|_| false);
        }
        let started = Instant::now();
        let mut unacknowledged_sends = 0_u32;
        let mut buffer = [0; 512];
        while unacknowledged_sends < TRIES && started.elapsed() < TRANSFER_TIMEOUT {
            let packets = transfer.due();
            if packets.is_empty() {
                return Ok(true);
            }
            for (header, byte_range) in packets {
                socket.send(&[header, self.read(byte_range)?].concat())?;
            }
            let sent = Instant::now();
            unacknowledged_sends = unacknowledged_sends.saturating_add(1);
            while unacknowledged_sends > 0 && sent.elapsed() < RETRANSMIT_TIMEOUT {
                match socket
                    .recv(&mut buffer)
                    .map(|length| transfer.receive(buffer.split_at(length).0))
                {
                    // The client has acknowledged new data.
                    Ok(Some(true)) => unacknowledged_sends = 0,
                    Ok(Some(false)) => {}
                    // Firmware aborts like this when it only queries the file size.
                    Ok(None) => return Ok(false),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// Serves the image over HTTP. Firmware asks for the size and then for the file, on one connection. Returns whether
    /// the image was delivered.
    fn send_by_http(&self, mut stream: TcpStream) -> io::Result<bool> {
        stream.set_read_timeout(Some(RETRANSMIT_TIMEOUT.saturating_mul(TRIES)))?;
        stream
            .set_write_timeout(Some(RETRANSMIT_TIMEOUT.saturating_mul(TRIES).saturating_mul(5)))?;
        let mut lines = BufReader::new(stream.try_clone()?.take(HEAD_BYTES_MAX)).lines();
        let started = Instant::now();
        while let Some(request) = lines.next().transpose()? {
            // Skip the headers.
            while lines.next().transpose()?.is_some_and(|header| !header.is_empty()) {}
            let words: Vec<&str> = request.split(' ').collect();
            let &[method @ ("GET" | "HEAD"), path, _] = words.as_slice() else { break };
            if path.strip_prefix('/') != Some(pxe::FILE) {
                break;
            }
            let head = "HTTP/1.1 200 OK\r\nContent-Type: application/efi\r\nContent-Length:";
            stream.write_all(format!("{head} {}\r\n\r\n", self.bytes).as_bytes())?;
            if method == "GET" {
                for offset in (0..self.bytes)
                    .step_by(1 << 16)
                    .take_while(|_| started.elapsed() < TRANSFER_TIMEOUT)
                {
                    stream.write_all(
                        &self.read(offset..self.bytes.min(offset.saturating_add(1 << 16)))?,
                    )?;
                }
                return Ok(started.elapsed() < TRANSFER_TIMEOUT);
            }
        }
        stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").map(|()| false)
    }
}
