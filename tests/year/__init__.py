"""A simulated cluster lives for a year under constant churn, and must then hold no more than a new cluster does.

python -m tests.year --seeds 20    # run seeds 0 to 19
python -m tests.year --first 7     # run one seed
"""
