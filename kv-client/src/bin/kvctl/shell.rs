//! `kvctl shell`: runs many commands with one client.

mod completion;
mod editor;
mod helper;
mod history;
mod line;
mod script;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::ops::ControlFlow;
use std::process;

use anyhow::{Context, Result};
use kv_client::Client;
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use tokio::runtime::{Builder, Runtime};

use self::editor::Editor;
use self::line::{Action, BINARY_NAME, Line};
use crate::exit::Kind;
use crate::options::{Global, ShellArgs};
use crate::output;
use crate::signals::{Signals, Stopped};
use crate::{clients, parse, run, tokenizer, value};

/// The escape sequence that turns off bracketed paste mode, which the line editor turns on.
const DISABLE_BRACKETED_PASTE: &str = "\x1b[?2004l";

/// The client and the options that all commands of the shell share.
struct Shell {
    client: Client,
    global: Global,
}

/// Runs the shell and returns its exit code.
pub(crate) fn shell(global: Global, args: ShellArgs) -> Result<u8> {
    // One thread serves the connections while the main thread waits for input.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    // The shell always uses exactly-once writes. They need a session, but all commands share that session, so
    // the cost of opening it is paid only once.
    let client = clients::connect(&global, true)?;
    let shell = Shell { client, global: Global { shell: Some(args), ..global } };
    let result = if io::stdin().is_terminal() {
        shell.run_interactive(&runtime)
    } else {
        runtime.block_on(shell.run_script(args.keep_going))
    };
    runtime.block_on(clients::close(&shell.global, [shell.client]));
    // After an interrupt, a read of the script may still be blocked, so do not wait for it.
    runtime.shutdown_background();
    result
}

impl Shell {
    fn run_interactive(&self, runtime: &Runtime) -> Result<u8> {
        self.exit_when_terminated(runtime)?;
        let mut editor = Editor::new(self, runtime.handle())?;
        let mut code = 0;
        loop {
            let Some(text) = editor.read(code)? else { return Ok(0) };
            // Pasted text can contain several commands. If one fails, the shell skips the rest.
            let mut commands = tokenizer::commands(&text).unwrap_or_default().into_iter();
            for words in commands.by_ref() {
                match runtime.block_on(self.run(words)) {
                    ControlFlow::Continue(exit_code) => code = exit_code,
                    ControlFlow::Break(()) => return Ok(0),
                }
                if code != 0 {
                    break;
                }
            }
            if commands.next().is_some() {
                say!("warning: a command failed, so the remaining commands were skipped");
            }
        }
    }

    /// Exits the process on SIGTERM. The line editor cannot be interrupted while it is waiting for input, so the signal
    /// handler task restores the terminal itself.
    fn exit_when_terminated(&self, runtime: &Runtime) -> Result<()> {
        let _context = runtime.enter();
        let mut signals = Signals::new().context("cannot install signal handlers")?;
        let terminal = tcgetattr(io::stdin()).context("cannot read the terminal settings")?;
        let (global, client) = (self.global.clone(), self.client.clone());
        runtime.spawn(async move {
            while signals.next().await != Stopped::Terminated {}
            clients::close(&global, [client]).await;
            // Errors are ignored, because these calls fail only if the terminal no longer exists.
            _ = tcsetattr(io::stdin(), OptionalActions::Now, &terminal);
            drop(output::message(DISABLE_BRACKETED_PASTE));
            process::exit(Kind::Terminated as i32)
        });
        Ok(())
    }

    /// Runs a command and returns its exit code, or `Break` if the shell should exit.
    async fn run(&self, mut words: Vec<OsString>) -> ControlFlow<(), u8> {
        if words.first().is_none_or(|word| word != BINARY_NAME) {
            words.insert(0, BINARY_NAME.into());
        }
        let literal_operands = value::count_literals(&words);
        let Line { timeout, output, action } = match parse::parse(words) {
            Ok(line) => line,
            Err(error) => {
                // Ignore a closed output stream, as `kvctl` does outside the shell.
                _ = error.print();
                return ControlFlow::Continue(if error.use_stderr() { Kind::Usage.into() } else { 0 });
            }
        };
        let Action::Command(command) = action else { return ControlFlow::Break(()) };
        let global = Global {
            timeout: timeout.unwrap_or(self.global.timeout),
            output: output.or(self.global.output),
            literal_operands,
            ..self.global.clone()
        };
        let client = self.client.clone().with_deadline(global.timeout);
        ControlFlow::Continue(run::run(&client, &global, command).await)
    }
}
