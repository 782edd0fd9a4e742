"""Authentication and authorization, independent of the protocol that a request arrives by.

callers   the identity behind a request
keys      access keys, with which SQS and SNS clients sign requests; their secrets are never stored
scram     SCRAM logins, in which the password never leaves the client
sessions  session tokens, which one node issues and every node accepts
tokens    JSON Web Tokens from external identity providers
"""
