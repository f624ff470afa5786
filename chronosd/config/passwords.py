"""Masks passwords in everything that is shown: logs, messages, errors, process titles."""

from __future__ import annotations

import re

_PARAMETER = re.compile(r"""(password=)(?:'[^']*'|"[^"]*"|[^\s"'&]*)""", re.IGNORECASE)
_PARAMETER_OF_URL = re.compile(r"(password=)[^&]*", re.IGNORECASE)
_WORD_WITH_URL = re.compile(r"://\S*")
_BEFORE_PASSWORD = re.compile(r"(?:\A|://)[^/?#:@]*:(?!//)")
_NO_COLON = r"(?![^/?#:@\s]*:)"
_LONE_USER = re.compile(
    rf"((?:redis|valkey|sentinel|cluster)s?://|(?:unix|socket)://(?!/)){_NO_COLON}\S{{1,2048}}@", re.I
)
"""Matches a Redis URL with a user and no password. The length limit keeps the matching time linear."""
_LONE_USER_OF_URL = re.compile(rf"(://){_NO_COLON}[^/]+@")


def mask(text: str, *, is_url: bool = False) -> str:
    """Replaces the passwords of the URLs in ``text`` with ``***``.

    Masks ``redis://user:password@host`` and parameters such as ``?password=`` and ``?ssl_password=``. It
    masks too much rather than too little, because passwords may contain characters that should be escaped.
    The user of ``redis://user@host`` is masked too: it may be a password whose colon was forgotten.

    Args:
        is_url: the whole text is a URL. Its password may contain white space, and its scheme a typo.
    """
    if "assword=" in text or "ASSWORD=" in text:
        text = (_PARAMETER_OF_URL if is_url else _PARAMETER).sub(r"\1***", text)
    if "@" not in text:
        return text
    if is_url:
        text = _LONE_USER_OF_URL.sub(r"\1***@", _mask_user(text))
    elif "://" in text:
        text = _WORD_WITH_URL.sub(lambda word: _mask_user(word[0]), text)
    return _LONE_USER.sub(r"\1***@", text) if "://" in text else text


def _mask_user(url: str) -> str:
    # One pattern for the password's start and end would take quadratic time in a long text without @.
    begin, end = _BEFORE_PASSWORD.search(url), url.rfind("@")
    return url if begin is None or end < begin.end() else f"{url[: begin.end()]}***{url[end:]}"
