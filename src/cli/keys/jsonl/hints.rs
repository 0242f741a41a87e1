//! Recognizes import files in other formats and suggests a command that converts them.

/// Returns a hint with the command that converts a file containing `line` to the import format.
pub(super) fn conversion_hint(line: &[u8]) -> Option<&'static str> {
    let text = line.trim_ascii();
    let has = |name: &str| text.windows(name.len()).any(|part| part == name.as_bytes());
    Some(match text {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            "the file is UTF-16: convert it with `iconv -f UTF-16 -t UTF-8`"
        }
        [0x1f, 0x8b, ..] => "the file is compressed: decompress it with `gunzip`",
        _ if std::str::from_utf8(text).is_err() => {
            "if the file has a Windows encoding, convert it with `iconv -f WINDOWS-1252 -t UTF-8`"
        }
        [b'{', ..] if has("\"kvs\"") => {
            "this is the output of `etcdctl get -w json`: convert it with `jq -c '.kvs[] | {key: \
             {b64: .key}, value: {b64: (.value // \"\")}}'`"
        }
        [b'[', ..] => {
            "expected one object per line, not an array: convert it with `jq -c '.[]'`; for the \
             output of `consul kv export`, use `jq -c '.[] | {key, value: {b64: .value}}'`"
        }
        b"{" => "expected one object per line, not pretty-printed JSON: convert it with `jq -c .`",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_gets_its_conversion_command() {
        for (line, command) in [
            (&b"["[..], Some("jq -c '.[]'`; for the output of `consul")),
            (b"[{\"key\": \"a\", \"value\": \"1\"}]", Some("jq -c '.[]'")),
            (b"{\r", Some("jq -c .`")),
            (b"{\"header\":{},\"kvs\":[{\"key\":\"YQ==\"}],\"count\":1}", Some("jq -c '.kvs[]")),
            (b"\xff\xfe{\0", Some("iconv -f UTF-16")),
            (b"\x1f\x8b\x08", Some("gunzip")),
            (b"{\"key\": \"a\", \"value\": \"caf\xe9\"}", Some("iconv -f WINDOWS-1252")),
            (b"{\"key\": \"a\"", None),
            (b"a,1", None),
        ] {
            let found = conversion_hint(line);
            let fits = match (found, command) {
                (Some(found), Some(command)) => found.contains(command),
                (found, command) => found == command,
            };
            assert!(fits, "{}: {found:?}", line.escape_ascii());
        }
    }
}
