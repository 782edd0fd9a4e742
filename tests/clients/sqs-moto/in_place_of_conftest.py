"""In place of moto's tests/conftest.py: its tests of SQS then ask the node at TEST_SERVER_MODE_ENDPOINT."""

import os

import boto3
import moto.core
import pytest

ACCOUNT = moto.core.DEFAULT_ACCOUNT_ID = "000000000000"


@pytest.fixture
def account_id():
    return ACCOUNT


@pytest.fixture(autouse=True)
def no_queues(sqs):
    for url in sqs.list_queues().get("QueueUrls", ()):
        sqs.delete_queue(QueueUrl=url)


@pytest.fixture(scope="session")
def sqs():
    return boto3.Session().client("sqs", endpoint_url=os.environ["TEST_SERVER_MODE_ENDPOINT"])
