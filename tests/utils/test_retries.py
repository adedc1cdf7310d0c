"""No form of the header Retry-After prevents a retry."""

import pytest
from urllib3 import HTTPResponse

from rlzoo.utils.retries import HttpRetry


@pytest.mark.parametrize(
    ("header", "pause"),
    [("2", 2), ("1.5", 1.5), ("-1", 0), ("soon", 0), ("", 0), ("Wed, 21 Oct 2015 07:28:00 GMT", 0)],
)
def test_request_is_retried(header, pause):
    response = HTTPResponse(status=429, headers={"Retry-After": header})
    retry = HttpRetry.up_to(2).increment("POST", "/", response=response)
    assert retry.get_retry_after(response) == pause
