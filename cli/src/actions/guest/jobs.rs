//! Detached commands: `blixard vm ps` and `vm attach`.

use std::io::{self, IsTerminal as _};

use blixard_api::client::Stream;
use blixard_api::guest::printable;
use blixard_api::model::Name;
use blixard_guest::calls::{Call, EXIT_UNKNOWN, Job, Selector};
use blixard_guest::protocol::Process;
use clap::Args;

use super::{BootWait, collect, interact, terminal_size};
use crate::console::Raw;
use crate::output::Table;
use crate::{Context, Ended, Failure};

/// Ctrl-], as on the console.
const DETACH_KEY: u8 = 0x1d;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  blixard vm ps web")]
pub(crate) struct List {
    name: Name,
    #[command(flatten)]
    wait: BootWait,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Shows the unread output, of which the guest keeps 1 MiB, and exits with the command's code. Signals such as Ctrl-C reach the command. Ctrl-] detaches, followed by Enter if the command has no terminal.\n\nExample:\n  blixard vm attach web 412"
)]
pub(crate) struct Attach {
    name: Name,
    /// The PID that `vm exec --detach` printed
    pid: u32,
    #[command(flatten)]
    wait: BootWait,
}

/// Standard input that fails at a typed [`DETACH_KEY`].
struct Keyboard;

impl List {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let jobs = call(
            self.wait.open(context, &self.name, "agent").await?,
            Call::Jobs,
            Process::default(),
        )
        .await?;
        let mut table = Table::new(&["PID", "COMMAND"]);
        jobs.iter().for_each(|it| {
            table.row([it.pid.to_string(), printable(&it.process.command.join(" "))]);
        });
        context.print_table(&jobs, &table)
    }
}

impl Attach {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let open = || self.wait.open(context, &self.name, "agent");
        let job = call(
            open().await?,
            Call::Find(Selector::Pid(self.pid)),
            Process::default(),
        )
        .await?
        .pop()
        .unwrap_or_default();
        let raw = (job.has_terminal && io::stdin().is_terminal() && !context.json).then(Raw::set);
        if raw.is_some() {
            // The command may have exited.
            call(
                open().await?,
                Call::Resize(Selector::Pid(self.pid), terminal_size()),
                Process::default(),
            )
            .await
            .ok();
        }
        let request = Call::Attach {
            id: job.id,
            offset: job.offset,
        }
        .request(Process::default());
        interact(context, &self.name, open().await?, request, Keyboard).await
    }
}

impl io::Read for Keyboard {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match io::stdin().read(buffer)? {
            len if buffer[..len].contains(&DETACH_KEY) && io::stdin().is_terminal() => {
                Err(super::DETACHED.into())
            }
            len => Ok(len),
        }
    }
}

pub(super) async fn call(
    stream: Stream,
    call: Call,
    process: Process,
) -> Result<Vec<Job>, Failure> {
    let failed = |why: &dyn ToString| Failure::refused(printable(&why.to_string()));
    match collect(stream, call.request(process), io::empty())
        .await
        .map_err(|it| failed(&it))?
    {
        (0, [lines, _]) => lines
            .lines()
            .map(|it| serde_json::from_str(it).map_err(|it| failed(&it)))
            .collect(),
        (EXIT_UNKNOWN, _) => Err(failed(
            &"the guest agent is too old for detached commands; import the VM's image again",
        )),
        (_, [_, why]) => Err(failed(&why)),
    }
}
