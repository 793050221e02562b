//! Programs and drivers that fail, for versions that must not stay: a few instructions of x86-64 each.

use anyhow::Context as _;

use crate::{bytes, elf};

mod phases;

/// Where a program is in memory, as linkers have it.
const ADDRESS: u32 = 0x40_0000;
/// The file's header, and that of its one segment.
const HEADERS_BYTES: u32 = 64 + 56;

/// System calls (Linux' `arch/x86/entry/syscalls/syscall_64.tbl`).
const PAUSE: u32 = 34;
const SOCKET: u32 = 41;
const BIND: u32 = 49;
const EXECVE: u32 = 59;
const EXIT: u32 = 60;
const FDATASYNC: u32 = 75;
const SECCOMP: u32 = 317;

/// Instructions that put a number into a register: that of the call, and those of its arguments.
const EAX: u8 = 0xB8;
const EDI: u8 = 0xBF;
const ESI: u8 = 0xBE;
const EDX: u8 = 0xBA;
const SYSCALL: [u8; 2] = [0x0F, 0x05];
/// A jump to itself.
const FOR_EVER: [u8; 2] = [0xEB, 0xFE];

/// `struct sockaddr_in`.
const SOCKET_ADDRESS_BYTES: u32 = 16;
const INTERNET: u16 = 2;
const DATAGRAMS: u32 = 2;

/// `SECCOMP_SET_MODE_FILTER`, and what a filter may answer (linux/seccomp.h).
const FILTER: u32 = 1;
const KILL: u32 = 0x8000_0000;
const ALLOW: u32 = 0x7FFF_0000;
/// Instructions of a filter (linux/filter.h): take a word, skip unless it is this one, answer.
const LOAD: u16 = 0x20;
const IF_EQUAL: u16 = 0x15;
const ANSWER: u16 = 0x06;
/// `struct sock_fprog`.
const FILTER_HEAD_BYTES: u32 = 16;

/// What a signed driver ends with. One that ends otherwise has no signature, which the kernel notes and forgives.
const SIGNED: &[u8] = b"~Module signature appended~\n";
/// How a function of the kernel begins: ENDBR64, and a call of the tracer, whose place the loader fills in.
const FUNCTION: &[u8] = &[0xF3, 0x0F, 0x1E, 0xFA, 0xE8, 0, 0, 0, 0];

/// A program that ends at once.
pub fn ends(code: u8) -> Vec<u8> {
    program(&call(EXIT, &[code.into()]), &[])
}

/// A program that does nothing, until a signal ends it.
pub fn hangs() -> Vec<u8> {
    program(&wait(), &[])
}

/// A program that takes a UDP port, answers nobody there, and goes on as the program at `path`.
pub fn occupies(port: u16, path: &str) -> Vec<u8> {
    let mut address = [INTERNET.to_le_bytes(), port.to_be_bytes()].concat();
    address.resize(number(SOCKET_ADDRESS_BYTES), 0);
    let bind = |address: u32| {
        [
            call(SOCKET, &[INTERNET.into(), DATAGRAMS, 0]),
            // mov edi, eax: the socket.
            vec![0x89, 0xC7],
            set(ESI, address),
            set(EDX, SOCKET_ADDRESS_BYTES),
            call(BIND, &[]),
        ]
        .concat()
    };
    before(path, bind, |_| address.clone())
}

/// A program that goes on as the one at `path`, which dies when it has written something and wants it to last (`fdatasync`).
pub fn dies_writing(path: &str) -> Vec<u8> {
    let rule = |code: u16, skip: u8, value: u32| {
        [code.to_le_bytes().as_slice(), &[0, skip], &value.to_le_bytes()].concat()
    };
    // The first word that a filter sees is the number of the call.
    let rules = [
        rule(LOAD, 0, 0),
        rule(IF_EQUAL, 1, FDATASYNC),
        rule(ANSWER, 0, KILL),
        rule(ANSWER, 0, ALLOW),
    ];
    let filter = |at: u32| {
        let head = [rules.len() as u64, u64::from(at + FILTER_HEAD_BYTES)].map(u64::to_le_bytes);
        [head.concat(), rules.concat()].concat()
    };
    before(path, |filter| call(SECCOMP, &[FILTER, 0, filter]), filter)
}

/// A program that does something and goes on as the one at `path`. Code and data are told where the data lie, which must change the length
/// of neither.
fn before(path: &str, code: impl Fn(u32) -> Vec<u8>, data: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    let all = |at: u32| {
        [
            code(at),
            // Arguments and environment are handed on as they came, on the stack, behind the number of arguments:
            // mov rcx, [rsp]; lea rsi, [rsp+8]; lea rdx, [rsp+rcx*8+16]
            vec![0x48, 0x8B, 0x0C, 0x24, 0x48, 0x8D, 0x74, 0x24, 8, 0x48, 0x8D, 0x54, 0xCC, 16],
            call(EXECVE, &[at + length(&data(at))]),
            call(EXIT, &[1]),
        ]
        .concat()
    };
    let at = ADDRESS + HEADERS_BYTES + length(&all(0));
    program(&all(at), &[data(at).as_slice(), path.as_bytes(), &[0]].concat())
}

/// `init`, but it never comes back from a phase of the boot.
///
/// # Errors
/// It has no such phase.
pub fn hanging_phase(init: &[u8], name: &str) -> anyhow::Result<Vec<u8>> {
    let phase = phases::of(init)?.into_iter().find(|phase| phase.name == name);
    let mut init = init.to_vec();
    bytes::put(&mut init, phase.with_context(|| format!("no phase {name}"))?.code, &wait())?;
    Ok(init)
}

/// The names of the phases of a boot, in the order in which `init` has them.
///
/// # Errors
/// It is another program.
pub fn phases_of(init: &[u8]) -> anyhow::Result<Vec<String>> {
    Ok(phases::of(init)?.into_iter().map(|phase| phase.name).collect())
}

/// A driver that never comes back from being loaded, and keeps a processor. `driver`: the kernel's own, whose first function is called
/// then.
///
/// # Errors
/// It is no driver, or begins in another way.
pub fn hanging_driver(driver: &[u8]) -> anyhow::Result<Vec<u8>> {
    let code = elf::place(driver, ".init.text")?;
    let mut functions = driver.get(code.clone()).unwrap_or_default().windows(FUNCTION.len());
    let first = functions.position(|at| at == FUNCTION);
    let first = code.start + first.context("no function begins as the kernel's do")?;
    let mut driver = driver.strip_suffix(SIGNED).unwrap_or(driver).to_vec();
    bytes::put(&mut driver, first + FUNCTION.len(), &FOR_EVER)?;
    Ok(driver)
}

/// Takes no processor, unless a signal comes that does not end the program.
fn wait() -> Vec<u8> {
    [call(PAUSE, &[]), FOR_EVER.to_vec()].concat()
}

fn set(register: u8, value: u32) -> Vec<u8> {
    [[register].as_slice(), &value.to_le_bytes()].concat()
}

fn call(number: u32, arguments: &[u32]) -> Vec<u8> {
    let arguments = [EDI, ESI, EDX].into_iter().zip(arguments);
    let mut code: Vec<u8> = arguments.flat_map(|(register, value)| set(register, *value)).collect();
    code.extend(set(EAX, number));
    code.extend(SYSCALL);
    code
}

/// The smallest file that the kernel starts: one segment with all of it (System V ABI, chapters 4 and 5).
fn program(code: &[u8], data: &[u8]) -> Vec<u8> {
    let long = |value: u32| u64::from(value).to_le_bytes();
    let bytes = HEADERS_BYTES + length(code) + length(data);
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // An executable for x86-64 of version 1.
    file.extend([2, 0, 62, 0, 1, 0, 0, 0]);
    file.extend([ADDRESS + HEADERS_BYTES, 64, 0].map(long).concat());
    // No flags; the sizes of both headers, one segment, no sections.
    file.extend([0_u32.to_le_bytes(), [64, 0, 56, 0], [1, 0, 0, 0], [0; 4]].concat());
    // To be loaded, readable and executable.
    file.extend([1, 0, 0, 0, 5, 0, 0, 0]);
    file.extend([0, ADDRESS, ADDRESS, bytes, bytes, 4096].map(long).concat());
    file.extend_from_slice(code);
    file.extend_from_slice(data);
    file
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

fn number(value: u32) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    /// Something that can be started.
    fn started(folder: &tempfile::TempDir, program: &[u8]) -> Command {
        let path = folder.path().join("program");
        fs::write(&path, program).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("executable");
        Command::new(path)
    }

    #[test]
    fn programs_do_what_they_are_for() {
        let folder = tempfile::tempdir().expect("a folder");
        let ended = started(&folder, &ends(3)).status().expect("it starts");
        assert_eq!(ended.code(), Some(3));
        let mut waits = started(&folder, &hangs()).spawn().expect("it starts");
        assert_eq!(waits.try_wait().expect("asked"), None);
        waits.kill().expect("killed");
        assert_eq!(waits.wait().expect("ended").signal(), Some(9));
    }

    #[test]
    fn who_occupies_a_port_goes_on_as_another_program() {
        let free = std::net::UdpSocket::bind("0.0.0.0:0").expect("a port");
        let port = free.local_addr().expect("an address").port();
        drop(free);
        let folder = tempfile::tempdir().expect("a folder");
        // Local addresses are hexadecimal there.
        let script = format!("grep -q ' 00000000:{port:04X} ' /proc/net/udp && exit $CODE");
        let mut command = started(&folder, &occupies(port, "/bin/sh"));
        let ended = command.args(["-c", &script]).env("CODE", "7").status().expect("it starts");
        assert_eq!(ended.code(), Some(7));
    }

    #[test]
    fn who_dies_writing_has_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let copied = |words: &[&str]| {
            let mut command = started(&folder, &dies_writing("/bin/dd"));
            command.current_dir(folder.path()).args(["if=/dev/zero", "of=log", "status=none"]);
            let ended = command.args(words).status().expect("it starts");
            (ended.signal(), fs::read(folder.path().join("log")).expect("a file").len())
        };
        assert_eq!(copied(&["count=1"]), (None, 512));
        // SIGSYS.
        assert_eq!(copied(&["count=2", "conv=fdatasync"]), (Some(31), 1024));
    }

    #[test]
    fn driver_hangs_in_its_first_function_and_has_no_signature() {
        // Section headers in front of what they are about: nothing, names, code.
        let header = |name: u32, at: usize, length: usize| {
            let mut header = [name.to_le_bytes().as_slice(), &[0; 20]].concat();
            header.extend([at, length].map(|value| (value as u64).to_le_bytes()).concat());
            header.resize(64, 0);
            header
        };
        let (names, code) =
            (b"\0.names\0.init.text\0", [[0x90; 16].as_slice(), FUNCTION, &[0x53, 0x31]].concat());
        let from = 4 * 64;
        let mut driver = b"\x7fELF\x02\x01".to_vec();
        driver.resize(0x28, 0);
        driver.extend(64_u64.to_le_bytes());
        driver.resize(0x3A, 0);
        driver.extend([64, 0, 3, 0, 1, 0]);
        driver.extend([header(0, 0, 0), header(1, from, names.len())].concat());
        driver.extend(header(8, from + names.len(), code.len()));
        driver.extend_from_slice(names);
        driver.extend(code);
        let hangs = hanging_driver(&[driver.as_slice(), SIGNED].concat()).expect("a driver");
        let (same, last) = hangs.split_at(driver.len() - 2);
        assert_eq!((same, last), (&driver[..driver.len() - 2], FOR_EVER.as_slice()));
        assert!(hanging_driver(b"#!/bin/sh").is_err());
    }
}
