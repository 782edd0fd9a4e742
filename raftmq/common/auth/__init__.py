"""Who calls, and what a caller may do: everything that does not depend on how the calls arrive.

callers   who makes a call
keys      access keys, by which clients of SQS and SNS sign, and whose secrets are stored nowhere
scram     logins in which the password never leaves the client
sessions  tokens by which every node knows a caller that has signed in at one of them
tokens    JSON web tokens of other systems
"""
