//! Tests how simulated clients are assigned to threads.

use clap::Parser;

use super::BenchArgs;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: BenchArgs,
}

#[test]
fn clients_are_spread_evenly_and_the_writer_has_its_own_thread() {
    for (line, clients) in [
        ("put 1", &[10][..]),
        ("put 3", &[4, 3, 3]),
        ("watch 1", &[10]),
        ("watch 2", &[1, 9]),
        ("watch 3", &[1, 5, 4]),
        ("watch-keys 4", &[1, 3, 3, 3]),
    ] {
        let (work, threads) = line.split_once(' ').unwrap();
        let words = ["bench", work, "--clients", "10", "--threads", threads];
        let args = Line::parse_from(words).args;
        let mut found = vec![0; clients.len()];
        (0..10).for_each(|client| found[args.thread_of(client) as usize] += 1);
        assert_eq!(found, clients, "{line}");
    }
}
