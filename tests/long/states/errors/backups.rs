//! The commands that `quicraft backup` prints.

use std::fs;

use harness::backups::printed;
use harness::{Bootstrap, Cluster, until};

use super::suggested;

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
