//! `blixard-guest`: runs inside a VM and serves the host's requests on a virtio-serial port.

#![expect(clippy::print_stderr, reason = "the console is the agent's log")]

mod disks;
mod exec;
mod format;
mod freeze;
mod function;
mod kernel;
mod process;
mod serve;
mod session;
mod users;
mod vsock;
mod workload;

use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use blixard_guest::archive;
use blixard_guest::protocol::{
    AGENT, DATA_BYTES_MAX, Message, OUTPUT, PORT, Request, STOP_FUNCTION, WATCH,
};
use session::{Input, Session};

/// The port appears a moment after its driver loads.
const OPEN_ATTEMPTS_MAX: u32 = 600;
const OPEN_INTERVAL: Duration = Duration::from_millis(50);

const USAGE: &str = "Usage: blixard-guest [entrypoint | start-command | supervise | stop | mount [DISKS] | unmount DISKS | grow DISKS]
Run it as root inside a Blixard VM.";

fn main() -> ExitCode {
    let arguments = Vec::from_iter(
        std::env::args_os()
            .skip(1)
            .map(|it| it.to_string_lossy().into_owned()),
    );
    let outcome = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [] => serve(),
        ["entrypoint"] => process::run_entrypoint(),
        ["start-command"] => serve::run_start_command(),
        ["supervise"] => workload::supervise(),
        ["stop"] => workload::stop(),
        ["mount"] => disks::mount_pending(),
        ["mount", disks] => disks::mount_all(disks),
        ["unmount", disks] => disks::unmount_all(disks),
        ["grow", disks] => disks::grow_all(disks),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("blixard-guest: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve() -> io::Result<()> {
    kernel::allow_many_files();
    match vsock::has_device() {
        true => vsock::serve(),
        false => session::serve(open_port()?, handle),
    }
}

/// Looks in sysfs, because a small guest has no udev to create `/dev/virtio-ports`.
fn open_port() -> io::Result<File> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        for port in fs::read_dir("/sys/class/virtio-ports")
            .into_iter()
            .flatten()
            .flatten()
        {
            if fs::read_to_string(port.path().join("name")).is_ok_and(|it| it.trim() == PORT) {
                return File::options()
                    .read(true)
                    .write(true)
                    .open(Path::new("/dev").join(port.file_name()));
            }
        }
        thread::sleep(OPEN_INTERVAL);
    }
    Err(io::Error::other(format!(
        "the port {PORT} does not exist; load the virtio_console module"
    )))
}

fn handle(request: Request, input: Input, session: &Session) -> io::Result<u8> {
    match request {
        // Handle this in-process. A new process would touch pages that the guest has to fetch after each resume.
        Request::Exec { process, .. } if process.command == [AGENT, WATCH] => {
            workload::watch(input, session)?;
        }
        Request::Exec { process, .. } if process.command == [AGENT, OUTPUT] => {
            workload::relay_output(input, session)?;
        }
        Request::Exec { process, .. } if process.command == [AGENT, STOP_FUNCTION] => {
            function::stop()?;
        }
        Request::Exec { process, .. } if serve::is_call(&process) => {
            return serve::run(process, input, session);
        }
        Request::Exec { process, terminal } => return exec::run(process, terminal, input, session),
        Request::Upload { path, name } => {
            session.send(Message::Opened)?;
            let user = process::default_user()?;
            let owner = Some((user.uid, user.gid)).filter(|it| *it != (0, 0));
            archive::unpack_as(input, Path::new(&path), &name, owner).map_err(about(&path))?;
        }
        Request::Download { path } => {
            session.send(Message::Opened)?;
            let output = BufWriter::with_capacity(DATA_BYTES_MAX, session.writer(Message::Data));
            archive::pack(Path::new(&path), output).map_err(about(&path))?;
        }
        Request::Connect { port } => connect(port, input, session)?,
        Request::StartFunction { process, is_nix } => function::start(process, is_nix, session)?,
        Request::Invoke(invocation) => function::invoke(&invocation, input, session)?,
        Request::Freeze => freeze::run(&input, session)?,
    }
    Ok(0)
}

fn connect(port: u16, mut input: Input, session: &Session) -> io::Result<()> {
    // A server that binds `localhost` may listen only on IPv6.
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
        .or_else(|error| TcpStream::connect((Ipv6Addr::LOCALHOST, port)).or(Err(error)))?;
    stream.set_nodelay(true)?;
    let (mut writer, closer) = (stream.try_clone()?, stream.try_clone()?);
    session.on_close(move || drop(closer.shutdown(Shutdown::Both)));
    session.send(Message::Opened)?;
    let sending = session::small_thread().spawn(move || {
        io::copy(&mut input, &mut writer)?;
        writer.shutdown(Shutdown::Write)
    })?;
    io::copy(&mut &stream, &mut session.writer(Message::Data).yielding())?;
    session.send(Message::Eof)?;
    sending.join().ok();
    Ok(())
}

/// Adds the subject to an error.
fn about(subject: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{subject}: {error}"))
}
