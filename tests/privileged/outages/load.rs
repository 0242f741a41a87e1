//! Runs `load.go`, and collects the results of its requests.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use harness::{Process, WAIT_TIMEOUT, clear_env};

use super::members::{MEMBERS, Members};

pub(super) const CLIENTS: usize = 9;

pub(super) struct Load {
    _process: Process,
    lines: Receiver<String>,
}

/// The results of the requests that started in some period.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) succeeded: usize,
    pub(super) errors: Vec<String>,
}

impl Load {
    /// Starts the clients, and waits until they have used every member.
    pub(super) fn start(program: &str, members: &Members) -> Load {
        let mut command = Command::new(program);
        clear_env(&mut command);
        command.args(MEMBERS.map(|number| Members::address(number).to_string()));
        let log = members.workstation().join("load.log");
        let mut process = Process::spawn(command.stdout(Stdio::piped()), &log);

        let output = BufReader::new(process.take_stdout());
        let (sender, lines) = channel();
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });

        let load = Load { _process: process, lines };
        for _ in 0..10 * CLIENTS {
            assert_eq!(load.next().1, "ok");
        }
        load
    }

    /// Returns the results of the earlier requests, and of those that start within `period` from
    /// now. Stops early if one of the latter fails.
    pub(super) fn observe(
        &self,
        period: Duration,
        is_success: impl Fn(&str) -> bool,
    ) -> (Results, Results) {
        let now = SystemTime::now();
        let mut earlier = Results::default();
        let mut later = Results::default();
        while later.errors.is_empty() {
            let (started, result) = self.next();
            if started > now + period {
                break;
            }

            let results = if started < now { &mut earlier } else { &mut later };
            if is_success(&result) {
                results.succeeded += 1;
            } else {
                results.errors.push(result);
            }
        }
        (earlier, later)
    }

    fn next(&self) -> (SystemTime, String) {
        let line = self.lines.recv_timeout(WAIT_TIMEOUT).expect("the clients have stopped");
        let (started_ms, result) = line.split_once(' ').unwrap();
        (UNIX_EPOCH + Duration::from_millis(started_ms.parse().unwrap()), result.to_owned())
    }
}
