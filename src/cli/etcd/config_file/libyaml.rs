//! A safe interface to the event parser of libyaml, which has the API of the C library.

use std::ffi::{CStr, c_char};
use std::mem::MaybeUninit;
use std::slice;

use libyaml_rs as yaml;

#[derive(Debug)]
pub(super) struct SyntaxError {
    pub(super) line: usize,
    pub(super) reason: String,
}

pub(super) enum Event {
    Alias(String),
    /// `is_plain` means that the text has neither quotes nor a specific tag.
    Scalar {
        anchor: Option<String>,
        tag: Option<String>,
        text: String,
        is_plain: bool,
    },
    SequenceStart {
        anchor: Option<String>,
    },
    MappingStart {
        anchor: Option<String>,
    },
    /// The end of a sequence, a mapping, a document or the text.
    End,
}

pub(super) struct Parser<'a> {
    /// An owned, initialized parser. It is on the heap because it points to itself.
    raw: *mut yaml::yaml_parser_t,
    text: &'a str,
}

impl<'a> Parser<'a> {
    pub(super) fn new(text: &'a str) -> Parser<'a> {
        let raw = Box::into_raw(Box::<yaml::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `raw` has space for a parser and never moves, and `text` outlives the parser.
        unsafe {
            assert!(yaml::yaml_parser_initialize(raw).ok);
            yaml::yaml_parser_set_input_string(raw, text.as_ptr(), text.len() as u64);
        }
        Parser { raw, text }
    }

    /// Returns the next event and its line. The start of the text or of a document is skipped.
    pub(super) fn next(&mut self) -> Result<(Event, usize), SyntaxError> {
        loop {
            let mut raw_event = MaybeUninit::uninit();
            // SAFETY: the parser is initialized. If it succeeds, it has initialized the event,
            // which is copied before it is deleted.
            unsafe {
                if !yaml::yaml_parser_parse(self.raw, raw_event.as_mut_ptr()).ok {
                    return Err(self.error());
                }
                let raw_event = raw_event.assume_init_mut();
                let line = raw_event.start_mark.line as usize + 1;
                let event = copy_event(raw_event);
                yaml::yaml_event_delete(raw_event);
                if let Some(event) = event {
                    return Ok((event, line));
                }
            }
        }
    }

    fn error(&self) -> SyntaxError {
        // SAFETY: the parser is initialized, and its messages are null or static C strings.
        let (parser, problem, context) = unsafe {
            let parser = &*self.raw;
            (parser, copy_string(parser.problem), copy_string(parser.context))
        };
        let line = if parser.error == yaml::YAML_READER_ERROR {
            let before = self.text.bytes().take(parser.problem_offset as usize);
            before.filter(|byte| *byte == b'\n').count() + 1
        } else {
            parser.problem_mark.line as usize + 1
        };
        let problem = problem.unwrap_or_default();
        let start = parser.context_mark.line as usize + 1;
        let reason = match context {
            Some(context) if start != line => {
                format!("{problem} {context} that starts in line {start}")
            }
            _ => problem,
        };
        SyntaxError { line, reason }
    }
}

impl Drop for Parser<'_> {
    fn drop(&mut self) {
        // SAFETY: the parser is initialized, came from a `Box`, and is not used again.
        unsafe {
            yaml::yaml_parser_delete(self.raw);
            drop(Box::from_raw(self.raw));
        }
    }
}

/// # Safety
/// The parser must have produced `event`, and it must not have been deleted.
unsafe fn copy_event(event: &yaml::yaml_event_t) -> Option<Event> {
    // SAFETY: the type selects the field of the union. Anchors and tags are null or C strings, and
    // a scalar's value has `length` bytes, which libyaml has checked to be UTF-8.
    unsafe {
        Some(match event.type_ {
            yaml::YAML_STREAM_START_EVENT | yaml::YAML_DOCUMENT_START_EVENT => return None,
            yaml::YAML_ALIAS_EVENT => {
                Event::Alias(copy_string(event.data.alias.anchor.cast()).unwrap_or_default())
            }
            yaml::YAML_SCALAR_EVENT => {
                let scalar = event.data.scalar;
                let bytes = slice::from_raw_parts(scalar.value, scalar.length as usize);
                Event::Scalar {
                    anchor: copy_string(scalar.anchor.cast()),
                    tag: copy_string(scalar.tag.cast()),
                    text: String::from_utf8_lossy(bytes).into_owned(),
                    is_plain: scalar.plain_implicit,
                }
            }
            yaml::YAML_SEQUENCE_START_EVENT => Event::SequenceStart {
                anchor: copy_string(event.data.sequence_start.anchor.cast()),
            },
            yaml::YAML_MAPPING_START_EVENT => {
                Event::MappingStart { anchor: copy_string(event.data.mapping_start.anchor.cast()) }
            }
            _ => Event::End,
        })
    }
}

/// # Safety
/// `string` must be null or point to a C string.
unsafe fn copy_string(string: *const c_char) -> Option<String> {
    if string.is_null() {
        return None;
    }
    // SAFETY: the caller guarantees it.
    Some(unsafe { CStr::from_ptr(string) }.to_string_lossy().into_owned())
}
