//! `quicraft man`: generates one man page per command from the same clap definition as `--help`.

use std::path::Path;
use std::{fs, io};

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use super::failure::{EXIT_CODES, Failure, Result};

/// Writes `quicraft.1` and one man page per subcommand to `dir`.
pub(crate) fn write(definition: Command, dir: &Path) -> Result {
    let mut definition = without_help(definition);
    definition.build();
    fs::create_dir_all(dir)
        .and_then(|()| write_pages(&definition, None, dir))
        .map_err(|error| Failure::usage(format!("cannot write to {}: {error}", dir.display())))
}

/// Removes the `help` subcommands, which need no man page.
fn without_help(command: Command) -> Command {
    command.disable_help_subcommand(true).mut_subcommands(without_help)
}

fn write_pages(command: &Command, parent: Option<&str>, dir: &Path) -> io::Result<()> {
    let man = Man::new(command.clone())
        .source(concat!("Quicraft ", env!("CARGO_PKG_VERSION")))
        .manual("Quicraft Manual");
    let file = man.get_filename();
    fs::write(dir.join(&file), page(command, &man, parent)?)?;
    let name = file.trim_end_matches(".1");
    let mut subcommands = command.get_subcommands().filter(|command| !command.is_hide_set());
    subcommands.try_for_each(|command| write_pages(command, Some(name), dir))
}

/// Renders one man page. `parent` is the name of the parent command's page.
fn page(command: &Command, man: &Man, parent: Option<&str>) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    if command.get_arguments().any(|argument| !argument.is_hide_set()) {
        man.render_options_section(&mut page)?;
    }
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    let mut rest = Roff::new();
    match parent {
        Some(parent) => {
            examples(command, &mut rest);
            rest.control("SH", ["SEE ALSO"]).text([bold(parent), roman("(1)")]);
        }
        None => {
            exit_codes(&mut rest);
            rest.control("SH", ["SEE ALSO"]).text([bold("quicraft-manual"), roman("(1)")]);
        }
    }
    rest.to_writer(&mut page)?;
    Ok(page)
}

/// Renders the command's examples verbatim as the EXAMPLES section.
fn examples(command: &Command, page: &mut Roff) {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    page.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in text.lines().skip(1) {
        page.text([roman(line.trim())]);
    }
    page.control("fi", []);
}

fn exit_codes(page: &mut Roff) {
    page.control("SH", ["EXIT STATUS"]);
    for (code, meaning) in EXIT_CODES {
        page.control("TP", []).text([bold(code.to_string())]).text([roman(meaning)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::definition;

    #[test]
    fn each_command_has_a_page_with_its_examples() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("man1");
        write(definition(), &dir).unwrap();
        let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
        let first = read("quicraft.1");
        for command in definition().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = format!("quicraft-{}", command.get_name());
            let in_page = format!("{}(1)", name.replace('-', "\\-"));
            assert!(first.contains(&in_page), "{name}: {first}");
            let page = read(&format!("{name}.1"));
            assert!(page.contains(".SH EXAMPLES\n.nf\n"), "{page}");
        }
        assert!(first.contains("\\fB74\\fR\n"), "{first}");
        let renew = read("quicraft-cert-renew.1");
        assert!(renew.contains("\nquicraft cert renew n1\n"), "{renew}");
        assert!(renew.contains(" of an etcd client\n.fi\n"), "{renew}");
        let mut names = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
        assert!(names.all(|name| !name.to_string_lossy().contains("help")));
    }
}
