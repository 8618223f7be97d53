"""Lists of images are read as people and their tools save them, in little memory."""

import io
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.commands.image_lists import NAMES_MAX, read_names
from mirror.config.settings.settings import load
from mirror.core.image_words import image_words
from mirror.core.oci import InvalidReferenceError
from mirror.core.options import read_images

NAMES = ["docker.io/library/nginx:1.27", "quay.io/team/app:v2"]
LISTS = [
    "# needs redis\nnginx:1.27\n  #redis:7\nquay.io/team/app:v2\n# the end",
    "nginx:1.27 # needs redis, or valkey\r\nquay.io/team/app:v2\t#isn't old\r\n",
    "# needs redis\rnginx:1.27\rquay.io/team/app:v2",
    '"# needs redis";\n"nginx:1.27";"";\'quay.io/team/app:v2\';# and mysql\n;;\n',
    "\u201cnginx:1.27\u201d,\u00a0quay.io/team/app:v2",
    "      1 \n      3 nginx:1.27\n   1200 quay.io/team/app:v2\n",
]


@pytest.fixture
def piped(monkeypatch):
    def read(data):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        return read_names(["-"])

    return read


@pytest.mark.parametrize("text", LISTS)
def test_comments_counts_quotes_and_semicolons_are_no_images(piped, text):
    for encoding in ("utf-8", "utf-8-sig"):
        assert piped(text.encode(encoding)) == (NAMES, [])
    assert read_names([text]) == (NAMES, [])
    assert list(read_images(text)) == NAMES


@pytest.mark.parametrize(
    "broken", ["#{image}#", "app:#{tag}#", "app#1", "it's", pytest.param("a" * 200_000, id="long")]
)
def test_a_broken_name_is_reported_and_hides_no_other_on_its_line(piped, broken):
    names, malformed = piped(" ".join([broken, *NAMES]).encode())
    assert (names, len(malformed)) == (NAMES, 1)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_a_list_in_utf_16_is_refused_with_the_remedy(piped, encoding):
    with pytest.raises(InvalidReferenceError, match="save the list as UTF-8"):
        piped("\r\n".join(NAMES).encode(encoding))


def test_a_comment_in_another_encoding_hides_no_name(piped):
    assert piped("\n".join(["# för alla noder", *NAMES]).encode("latin-1")) == (NAMES, [])


def test_a_number_is_an_image_only_with_a_tag_or_a_path():
    names = ["docker.io/library/2048:1", "quay.io/games/2048:latest"]
    assert read_names(["3", "2048:1", "12", "quay.io/games/2048"]) == (names, [])


def test_a_comment_that_the_shell_has_split_is_refused():
    with pytest.raises(InvalidReferenceError, match="- < FILE"):
        read_names(LISTS[0].split())


@given(st.lists(st.text("a#{\"' ;\r\n", max_size=6)))
def test_the_entries_do_not_depend_on_where_the_chunks_end(chunks):
    assert list(image_words(chunks)) == list(image_words(["".join(chunks)]))


@pytest.mark.slow
@pytest.mark.parametrize("filler", [b"nginx:1.27".ljust(100), b"#" * 100], ids=["repetitions", "one comment"])
def test_the_input_is_never_in_memory_as_a_whole(piped, filler):
    data = b"nginx:1.27 " + filler * 30_000
    tracemalloc.start()
    try:
        assert piped(data) == (NAMES[:1], [])
        assert tracemalloc.get_traced_memory()[1] < len(data) / 3
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize(("count", "width"), [(NAMES_MAX + 1, 1), (5000, 2000)])
def test_an_oversized_list_is_refused(piped, count, width):
    with pytest.raises(InvalidReferenceError, match="split the list"):
        piped(" ".join(f"a{number:0{width}}" for number in range(count)).encode())


@pytest.mark.parametrize("setting", ["prefetch_images", "prefetch_copies_images"])
def test_a_comment_in_an_entry_of_the_settings_file_hides_no_later_entry(tmp_path, setting):
    (file := tmp_path / "skvaller.toml").write_text(f'{setting} = ["#redis", "nginx:1.27 # web", "{NAMES[1]}"]')
    assert list(getattr(load({}, {}, file), setting)) == NAMES
