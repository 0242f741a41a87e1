//! The commands that `quicraft backup` prints.

use std::fs;

use harness::backups::printed;
use harness::{Bootstrap, Cluster, until};

use super::{suggested, with_a_key};

#[tokio::test]
async fn the_advice_of_backup_commands_works() {
    let deployment = Cluster::builder().mode(Bootstrap::Tokens).deploy().await;
    let dir = deployment.node_dir(0);
    fs::create_dir(dir.join("backups")).unwrap();
    let advice = async |line: &str, text: &str| {
        let run = || Some(printed(&deployment.exec(&dir, line))).filter(|it| it.contains(text));
        until(line, async || run()).await
    };
    let refusal = advice("quicraft backup now", "not enabled").await;
    let follow = async |message: &str, form: &str, result: &str| {
        advice(&suggested(message, form).replace("TARGET", "backups"), result).await
    };
    let single = follow(&refusal, "backup now --to", "backed up revision").await;
    follow(&refusal, "backup enable", "are enabled").await;

    fs::write(single.trim().rsplit(' ').next().unwrap(), "truncated").unwrap();
    let problem = advice("quicraft backup verify backups", "found ").await;
    follow(&problem, "backup now", "backed up revision").await;
}

#[tokio::test]
async fn a_forced_cluster_points_to_the_backups_that_have_its_lost_writes() {
    let mut deployment = with_a_key(Bootstrap::Configuration, 3).await;
    let target = deployment.cluster.path("backups");
    fs::create_dir(&target).unwrap();
    deployment.printed_by(&format!("quicraft backup enable {}", target.display()));
    deployment.cluster.converge().await;
    deployment.cluster.term(2).await;
    let revision = deployment.printed_by("quicraft put missed yes --timeout 30s");
    deployment.printed_by("quicraft backup now");
    deployment.cluster.kill9(0);
    deployment.cluster.kill9(1);

    let force = format!("{} --force-new-cluster", deployment.start_line(2));
    deployment.start_node_with(2, &force);
    let report = || Some(deployment.cluster.log(2)).filter(|it| it.contains("are suspended"));
    let report = until("the report", async || report()).await;

    let listing = deployment.printed_by(&suggested(&report, "backup list"));
    let rows = listing.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let backup = rows.rev().find(|row| row.get(1) == Some(&revision.as_str()));
    let backup = backup.unwrap_or_else(|| panic!("no backup at revision {revision}: {listing}"));
    let (kept, _) = report.split_once("after entry ").unwrap().1.split_once(',').unwrap();
    assert!(backup[2].parse::<u64>().unwrap() > kept.parse().unwrap(), "{report}\n{listing}");

    // The report is printed before the node listens.
    deployment.cluster.until_voters(1).await;
    let status = deployment.printed_by("quicraft backup status");
    assert!(deployment.printed_by(&suggested(&status, "backup disable")).contains("are disabled"));
}
