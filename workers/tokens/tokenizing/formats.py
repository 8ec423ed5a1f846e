"""Rules for which files of a folder are input, by their names, and for the format of an input, by its content.

Content can only refuse a file, never select it. A listing therefore reads no file, and a damaged download fails the job
instead of being left out.
"""

import re
from itertools import islice
from pathlib import PurePosixPath

from workers.text.readers.compression import COMPRESSED_SUFFIX
from workers.text.readers.decoding import read_chunks
from workers.text.readers.files import SUFFIXES, detect_format, get_suffix, reading
from workers.text.readers.json_stream import is_mostly_prose
from workers.text.readers.record import Source

LANGUAGE = r"([._-][a-z]{2}([_-][a-z]{2,4})?)?"
METADATA_FILE = re.compile(
    rf"(?i:_.*|dataset_(infos?|dict)\.json|((.*[^a-z])?readme([^a-z].*|cn|en|zh)?|(licen[cs]e|notice){LANGUAGE}"
    r"|checksums?|(md5|sha\d+)sums?)\.(md|txt))"
    r"|(LICEN[CS]E|NOTICE|COPYING|CHANGELOG|CONTRIBUTING|CITATION|AUTHORS|CODE_OF_CONDUCT)([._-]\D.*)?\.(md|txt)"
)
"""Files that describe a downloaded dataset. Spark and Arrow begin the names of such files with an underscore.

A name such as `citation.txt` or `notice_0001.txt` may be a document's, so it does not match.
"""
ARCHIVE_SUFFIXES = frozenset(
    {".tar", ".tgz", ".tbz", ".tbz2", ".txz", ".tzst", ".zip", ".7z", ".rar", ".cpio", ".warc", ".wet", ".wat", ".arc"}
)
BINARY_SUFFIXES = frozenset({".bin", ".idx", ".npy", ".pkl", ".pt", ".arrow", ".tfrecord", ".pdf", ".db", ".sqlite"})
TEXT_COMPRESSIONS = (".gz", ".zst", ".zstd")
"""Corpora are published under names such as `shard-0001.gz`. With xz or bzip2, those are often archives or XML."""


def remove_compression(name: str) -> str:
    """Return a file's name or path without the extension of its compression."""
    match = COMPRESSED_SUFFIX.search(name[-8:].lower())
    return name[: -len(match[0])] if match else name


def is_archive_name(name: str) -> bool:
    """Return whether a file's extension is that of an archive, which may be compressed."""
    return get_suffix(name) in ARCHIVE_SUFFIXES


def is_data_name(name: str) -> bool:
    """Return whether a file in a folder is input, although the user has not named it."""
    suffix = get_suffix(name)
    may_be_text = name.lower().endswith(TEXT_COMPRESSIONS) and suffix not in ARCHIVE_SUFFIXES | BINARY_SUFFIXES
    return (suffix in SUFFIXES or may_be_text) and not METADATA_FILE.fullmatch(remove_compression(name))


def is_text_name(name: str) -> bool:
    """Return whether a file's name says that it is plain text. Notepad appends .txt to any name."""
    return SUFFIXES.get(get_suffix(name)) == "text" and not _has_record_suffix(name)


def _has_record_suffix(name: str) -> bool:
    return any(SUFFIXES.get(suffix) in ("json", "table") for suffix in PurePosixPath(name.lower()).suffixes)


def detect_input_format(source: Source) -> str:
    """Return a file's format. Unless its name says otherwise, prose that starts with a JSON object is text."""
    found = detect_format(source, accepts_any_suffix=True)
    if found != "json" or _has_record_suffix(source.name):
        return found
    with reading(source):
        start, *rest = islice(read_chunks(source, is_probe=True, keeps_invalid=True), 2)
    return "text" if is_mostly_prose(start, is_whole=not rest) else "json"
